/** Has the browser save `text` as a file, named after the last segment of `path`. */
export function download(path: string, text: string, type: string): void {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([text], { type }));
  link.download = path.split('/').at(-1) ?? path;
  link.click();
  URL.revokeObjectURL(link.href);
}
