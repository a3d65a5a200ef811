// What the router needs of a browser. A unit test imports this before a module that builds links.

Object.assign(globalThis, { location: { hash: '' }, addEventListener: () => undefined });
