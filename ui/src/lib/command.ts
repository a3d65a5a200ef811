// Builds the command lines that the dashboard shows. People paste them into a shell, so every
// argument is quoted: a path or a message can contain anything.

type Argument = string | number | false | null | undefined;

function quote(word: string): string {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`;
}

/** Returns `mesh SUBCOMMAND ARGUMENTS... --FLAG VALUE...`, without empty arguments and flags. */
export function mesh(
  subcommand: string,
  args: Argument[] = [],
  flags: Record<string, Argument | string[]> = {},
): string {
  const words = args.filter(Boolean).map(String);
  for (const [name, values] of Object.entries(flags)) {
    for (const value of [values].flat().filter(Boolean).map(String)) {
      words.push(...(value.startsWith('-') ? [`--${name}=${value}`] : [`--${name}`, value]));
    }
  }
  return ['mesh', subcommand, ...words.map(quote)].join(' ');
}
