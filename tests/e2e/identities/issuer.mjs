// issuer.mjs PORT KEY_NAME CALLBACK...: an OpenID provider on loopback, with a new key at each start.
//
// Whoever types a name is signed in; a name such as `ann+eng` has the group `eng`. `/job?audience=...&claims=JSON` signs the
// token of a CI job and answers as GitHub Actions does.

import { generateKeyPairSync, sign } from "node:crypto";
import { createServer } from "node:http";
import { pathToFileURL } from "node:url";
import { packagesOf } from "../pages/browser.mjs";

const { default: Provider } = await import(pathToFileURL(packagesOf("issuer").resolve("oidc-provider")).href);
const [port, kid, ...callbacks] = process.argv.slice(2);
const issuer = `http://127.0.0.1:${port}`;
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider(issuer, {
  clients: [{ client_id: "builds", client_secret: "the secret/of+builds", redirect_uris: callbacks }],
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid }] },
  cookies: { keys: [kid] },
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  features: { devInteractions: { enabled: false } },
  findAccount(_, accountId) {
    const [name, ...groups] = accountId.split("+");
    return { accountId, claims: () => ({ sub: accountId, email: `${name}@example.com`, email_verified: true, groups }) };
  },
});

async function signIn(request, response, query) {
  const accountId = query.get("name");
  if (!accountId) return response.setHeader("content-type", "text/html").end('<form><input name="name" aria-label="Name"></form>');
  const grant = new provider.Grant({ accountId, clientId: "builds" });
  grant.addOIDCScope("openid email profile");
  return provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

function jobToken(query) {
  const part = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const claims = { iss: issuer, sub: "job", aud: query.get("audience"), exp: Math.floor(Date.now() / 1000) + 300 };
  const signed = `${part({ alg: query.get("alg") ?? "RS256", kid })}.${part({ ...claims, ...JSON.parse(query.get("claims")) })}`;
  return `${signed}.${query.has("alg") ? "" : sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}`;
}

const standard = provider.callback();
createServer((request, response) => {
  const { pathname, searchParams } = new URL(request.url, issuer);
  if (pathname === "/job") return response.end(JSON.stringify({ value: jobToken(searchParams) }));
  return pathname.startsWith("/interaction/") ? signIn(request, response, searchParams) : standard(request, response);
}).listen(Number(port), "127.0.0.1");
