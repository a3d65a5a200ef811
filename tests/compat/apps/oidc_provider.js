// An OpenID Connect provider whose login form accepts any name and password.
// Arguments: port, certificate file, key file.
const { generateKeyPairSync } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:https");

const [port, certificate, key] = process.argv.slice(2);
const GROUPS = {
  alice: ["staff", "support"],
  carol: ["support"],
  joiner: Array.from({ length: 400 }, (_, number) => `group-${number}`),
};
const keys = [
  generateKeyPairSync("rsa", { modulusLength: 2048 }),
  generateKeyPairSync("ec", { namedCurve: "P-256" }),
].map(({ privateKey }) => privateKey.export({ format: "jwk" }));

const configuration = {
  jwks: { keys },
  pkce: { required: () => true },
  clients: [
    {
      client_id: "shop",
      client_secret: "s3cret+/: %",
      redirect_uris: ["https://shop.test/.mesh/callback"],
    },
    {
      client_id: "wiki",
      token_endpoint_auth_method: "none",
      redirect_uris: ["https://wiki.test/.mesh/callback"],
    },
    {
      client_id: "robot",
      client_secret: "robot",
      grant_types: ["client_credentials"],
      response_types: [],
    },
  ],
  // Only the userinfo endpoint returns these claims.
  claims: { email: ["email"], profile: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, groups: GROUPS[sub] ?? [] }),
  }),
  features: {
    clientCredentials: { enabled: true },
    resourceIndicators: {
      // A resource is named urn:AUDIENCE:ALGORITHM.
      getResourceServerInfo: (_, resource) => {
        const [, audience, alg] = resource.split(":");
        return { audience, scope: "read write", accessTokenFormat: "jwt", jwt: { sign: { alg } } };
      },
    },
  },
};

import(require.resolve("oidc-provider")).then(({ default: Provider }) => {
  const provider = new Provider(`https://127.0.0.1:${port}`, configuration);
  const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
  createServer(tls, provider.callback()).listen(Number(port), "127.0.0.1");
});
