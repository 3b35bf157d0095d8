// Signs people in with the set-ups of the manual, in which only the issuer's URL is replaced.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { launch, newTab } from "../pages/browser.mjs";
import { check, get, until } from "../pages/site.mjs";
import { Provider, TRAITS } from "./providers.mjs";

const { PAGES, POLICY, SETUPS, SHOTS } = process.env;
const browser = await launch();
const page = await newTab(browser);

// Starts a provider, and waits until the node has its set-up, as `change` has edited it.
async function use(heading, change = (policy) => policy, traits = {}) {
  const provider = await Provider.start({ ...TRAITS[heading], ...traits });
  const printed = readFileSync(`${SETUPS}/${heading.toLowerCase().replaceAll(" ", "-")}.toml`, "utf8");
  const policy = printed.replace(/^url = .*/m, `url = "${provider.url}"`);
  writeFileSync(POLICY, change(policy));
  await until(async () => {
    const response = await get(`${PAGES}/login/start`, { redirect: "manual" });
    return (response.headers.get("location") ?? (await response.text())).includes(provider.url);
  });
  return provider;
}

// The text of `whoami` after a sign-in, or that of the page that refuses it.
async function signIn(provider, person) {
  provider.person = person;
  await page.context().clearCookies();
  await page.goto(`${PAGES}/login/start?next=/i`, { waitUntil: "commit" });
  await page.waitForURL(`${PAGES}/**`);
  if (page.url() !== `${PAGES}/i`) return `Refused: ${await page.locator("main").innerText()}`;
  const token = await confirmTerminal();
  return (await get(`${PAGES}/access/whoami`, { headers: { authorization: `Bearer ${token}` } })).text();
}

async function confirmTerminal() {
  const token = `bbb_${createHash("sha256").update(crypto.randomUUID()).digest("hex")}`;
  const link = `${PAGES}/login/terminal/${createHash("sha256").update(token).digest("hex")}`;
  await page.goto(link);
  await shoot("terminal");
  await page.getByRole("button", { name: "My terminal shows this code" }).click();
  await page.getByText("You can close this page").waitFor();
  return token;
}

const shoot = (name) => SHOTS && page.screenshot({ path: `${SHOTS}/${name}.png` });
const admitted = (name) => new RegExp(`^You are people:${name}\\.\\n.*: read, execute, events, pages\\.`);
const ANN = { email: "ann@example.com", email_verified: true };
const BUILDER = { ...ANN, realm_access: { roles: ["offline_access", "builder"] } };
// A rule that restricts a group precedes that of the manual.
const restricting = (policy) => policy.replace("[[rule]]", '[[rule]]\nissuer = "people"\nclaims.groups = "guests"\nrights = "pages"\n[[rule]]');

await check("Google: the organisation's accounts sign in, and no private one with its address", async () => {
  const google = await use("Google Workspace");
  assert.match(await signIn(google, { ...ANN, hd: "example.com" }), admitted("ann@example.com"));
  assert.match(await signIn(google, ANN), /^Refused: .*the claim hd is not among/s);
  await shoot("no-rule");
  assert.match(await signIn(google, { ...ANN, hd: "example.com", iss: "https://other.example" }), /^Refused: .*claim iss is not/s);
});

await check("Keycloak: a nested role counts, and an unverified address does not", async () => {
  const keycloak = await use("Keycloak");
  assert.match(await signIn(keycloak, BUILDER), admitted("ann@example.com"));
  assert.match(await signIn(keycloak, { ...BUILDER, email_verified: false }), /^Refused: .*has not verified/s);
  keycloak.secret = "another";
  assert.match(await signIn(keycloak, BUILDER), /^Refused: .*"invalid_client": "The secret is wrong. Trace: 7"\.$/s);
});

await check("a refused scope is explained, and a link cannot put words on the page", async () => {
  const keycloak = await use("Keycloak", (policy) => policy.replace("[sign_in]", '[sign_in]\nscopes = ["openid", "groups"]'));
  assert.match(await signIn(keycloak, BUILDER), /^Refused: .*<b>Invalid<\/b> scopes: groups.*scopes of \[sign_in\]/s);
  await shoot("scope");
  await page.goto(`${PAGES}/login/callback?state=a&error=b&error_description=Call+this+number`);
  assert.doesNotMatch(await page.locator("main").innerText(), /Call this/);
});

await check("without UserInfo, the ID token counts, and a rule that restricts still holds", async () => {
  const keycloak = await use("Keycloak", restricting);
  assert.match(await signIn(keycloak, BUILDER), admitted("ann@example.com"));
  keycloak.userInfo = { groups: ["guests"] };
  assert.match(await signIn(keycloak, BUILDER), /: pages\.\n$/);
  keycloak.userInfoStatus = 503;
  assert.match(await signIn(keycloak, BUILDER), /: pages\.\n.*UserInfo endpoint failed/);
  assert.match(await signIn(keycloak, { ...BUILDER, groups: [] }), admitted("ann@example.com"));
});

await check("without UserInfo, an address does not count if only that endpoint would say whether it is verified", async () => {
  const strict = await use("Keycloak", undefined, { discovery: { claims_supported: ["email_verified"] }, userInfoStatus: 503 });
  assert.match(await signIn(strict, { ...BUILDER, email_verified: undefined }), /^Refused: .*email is not known/s);
  assert.match(await signIn(strict, BUILDER), admitted("ann@example.com"));
});

await check("Entra: an app role counts, too many groups are explained, and `common` is refused in words", async () => {
  const person = { oid: "0f3a", roles: ["Builder"] };
  const overage = { ...person, _claim_names: { groups: "src1" } };
  assert.match(await signIn(await use("Microsoft Entra ID"), overage), admitted("0f3a"));
  assert.match(await signIn(await use("Microsoft Entra ID", restricting), overage), /: pages\.\n.*too many values.*grant no more/);
  const common = await use("Microsoft Entra ID", (policy) => policy.replace(/^(url = .*)"/m, '$1/common/v2.0"'));
  assert.match(await signIn(common, person), /^Refused: .*with the id of your tenant/s);
});

await check("AD FS: the answer comes in a form from another site, and UserInfo is not needed", async () => {
  const adfs = await use("AD FS", restricting);
  assert.match(await signIn(adfs, { upn: "Ann@example.com", group: "Engineering" }), admitted("Ann@example.com"));
  assert.match(await signIn(adfs, { upn: "bob@example.com", group: ["Sales", "All"] }), /^Refused: .*group is \["Sales", "All"\]/s);
});

await check("a terminal's sign-in ends with the session that confirmed it", async () => {
  const keycloak = await use("Keycloak", (policy) => policy.replace('"execute", "events"', '"admin"'));
  await signIn(keycloak, { ...BUILDER, email: "late@example.com" });
  const own = async () => (await (await page.request.get(`${PAGES}/tokens.json`)).json()).tokens.filter((it) => it.identity.includes("late"));
  const started = Math.min(...(await own()).map((it) => it.created_ms));
  await until(() => Date.now() >= started + 1000);
  await confirmTerminal();
  const tokens = await own();
  assert.deepEqual([tokens.length, new Set(tokens.map((it) => it.expires_ms)).size], [3, 1]);
});

await browser.close();
