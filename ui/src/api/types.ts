// Names for the types that `npm run generate` derives from openapi.json.

import type { components, paths } from './schema';

export type Schema = components['schemas'];

export type Method = 'get' | 'post' | 'put';

/** The paths that support a method. */
export type Path<M extends Method> = {
  [P in keyof paths]: paths[P][M] extends undefined ? never : P;
}[keyof paths];

export type RequestBody<P extends keyof paths, M extends Method> = paths[P][M] extends {
  requestBody: { content: { 'application/json': infer Body } };
}
  ? Body
  : never;

export type ResponseBody<P extends keyof paths, M extends Method> = paths[P][M] extends {
  responses: { 200: { content: infer Content } };
}
  ? Content[keyof Content]
  : never;

type Members<T> = [NonNullable<T>] extends [never] ? object : NonNullable<T>;

/** The path and query parameters of an operation, in one object. */
export type Parameters<P extends keyof paths, M extends Method> = paths[P][M] extends {
  parameters: { path?: infer InPath; query?: infer InQuery };
}
  ? Members<InPath> & Members<InQuery>
  : never;
