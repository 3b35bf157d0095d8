// People sign in at the issuer with Chromium. `suite` runs this while `login` waits for LINK to be confirmed.
// SHOTS names a folder for screenshots.

import assert from "node:assert/strict";
import { accessibilityProblems, launch, newTab, overflowProblems } from "../pages/browser.mjs";
import { check, get, until } from "../pages/site.mjs";

const { PAGES, OTHER_NODE, LINK, SHOTS } = process.env;
const browser = await launch();

async function signedIn(name, url) {
  const page = await newTab(browser);
  await page.goto(url);
  if (url !== LINK) {
    await inspect(page, "sign-in");
    await page.getByRole("link", { name: "Use single sign-on" }).click();
  }
  await page.getByLabel("Name", { exact: true }).fill(name);
  await Promise.all([page.waitForURL(`${new URL(url).origin}/**`), page.keyboard.press("Enter")]);
  return page;
}

async function inspect(page, name) {
  if (SHOTS) await page.screenshot({ path: `${SHOTS}/${name}.png`, fullPage: true });
  assert.deepEqual([...(await accessibilityProblems(page)), ...(await overflowProblems(page)), ...page.problems], []);
}

const statusWith = async (token) => (await get(`${OTHER_NODE}/metrics`, { headers: { authorization: `Bearer ${token}` } })).status;

await check("a person confirms a terminal, sees the pages on every node, and not those for administrators", async () => {
  const page = await signedIn("dev+eng", LINK);
  await page.getByText("people:dev@example.com").first().waitFor();
  await inspect(page, "terminal");
  await page.getByRole("button", { name: "My terminal shows this code" }).click();
  await page.getByText("The terminal is signed in").first().waitFor();
  assert.equal((await page.goto(`${OTHER_NODE}/nodes`)).status(), 200);
  assert.equal((await page.goto(`${PAGES}/tokens`)).status(), 403);
  await page.getByText("lacks the permission admin").waitFor();
  const cookies = await page.context().cookies();
  await page.goto(PAGES);
  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByRole("link", { name: "Use single sign-on" }).waitFor();
  await page.context().addCookies(cookies);
  assert.equal((await page.goto(`${PAGES}/nodes`)).status(), 401);
});

await check("a person without a rule is told so", async () => {
  const page = await signedIn("guest+sales", PAGES);
  await page.getByText("no rule of the policy is for you").waitFor();
  await inspect(page, "refused");
});

await check("a person of one instance sees its builds and no others", async () => {
  const page = await signedIn("partner+contractors", `${PAGES}/i`);
  await page.getByText("build //:part0").first().waitFor();
  await inspect(page, "one-instance");
  const { builds } = await (await page.request.get(`${PAGES}/i.json`)).json();
  assert.deepEqual([...new Set(builds.map(({ identity }) => identity))], ["token:partner"]);
  const other = await page.request.get(`${PAGES}/i/0a000000-0000-4000-8000-000000000000.json`);
  assert.equal(other.status(), 404);
  const status = async (path) => (await page.request.get(PAGES + path)).status();
  for (const path of ["/queue", "/nodes", "/capacity", "/data/tools"]) assert.equal(await status(path), 403, path);
  await searchAndAnalytics(page);
});

// The partner has run one action, of `//:part0`. Others have built that target too, and `//:part1`.
async function searchAndAnalytics(page) {
  const json = async (path) => (await page.request.get(PAGES + path)).json();
  const found = async (text) => (await json(`/search.json?q=${text}`)).matches.map(({ title }) => title);
  await until(async () => (await json("/t.json?label=//:part0")).actions.rows.some(({ outcome }) => outcome === "uploaded"));
  assert.deepEqual(await found("part0"), ["//:part0"]);
  for (const text of ["0b000000", "//:part1", "two"]) assert.deepEqual(await found(text), [], text);
  const { total, targets } = await json("/cache.json");
  assert.deepEqual([total.hits, total.misses, targets.map(({ name }) => name)], [0, 1, ["//:part0"]]);
  const sql = "SELECT instance FROM builds UNION SELECT instance FROM actions UNION SELECT event FROM audit";
  assert.deepEqual((await json(`/data.json?q=${encodeURIComponent(sql)}`)).answer.rows, [["partner"]]);
  // Every kind of page that the links lead to opens, and names nothing of the other instance.
  const pages = new Map([["/i", "/i"]]);
  for (const link of pages.values()) {
    const response = await page.request.get(PAGES + link, { headers: { accept: "text/html" } });
    const html = await response.text();
    assert.ok(response.ok(), `${link}: ${response.status()}`);
    assert.doesNotMatch(html, /part1|github:|[0-3][abc]000000-0000/, link);
    for (const [, next] of html.matchAll(/<a [^>]*href="(\/[^"]*)"/g)) {
      const path = next.split("?")[0];
      if (!pages.has(path) && !/^\/(blob|raw|tree)\//.test(path)) pages.set(path, next.replaceAll("&amp;", "&"));
    }
  }
  for (const path of ["/t", "/summary", "/cost/savings.json", "/data/tables"]) assert.ok(pages.has(path), path);
  await page.getByRole("link", { name: "Cost", exact: true }).click();
  await page.getByText("Only your instances").waitFor();
  await inspect(page, "one-instance-cost");
}

await check("an administrator makes and revokes a token on a page, and other nodes follow", async () => {
  const page = await signedIn("admin+platform", PAGES);
  await page.getByRole("link", { name: "Tokens" }).click();
  await page.getByLabel("Name, for which").fill("metrics/scraper");
  await page.keyboard.press("Enter");
  const token = await page.getByText(/^bbb_[0-9a-f]{64}$/).textContent();
  await inspect(page, "new-token");
  assert.equal(await statusWith(token), 200);
  await page.getByRole("link", { name: "All tokens" }).click();
  await page.waitForURL(`${PAGES}/tokens`);
  await inspect(page, "tokens");
  await page.getByRole("row", { name: "metrics/scraper" }).getByRole("button").click();
  await page.getByRole("button", { name: "Revoke the token" }).click();
  await until(async () => (await statusWith(token)) === 401);

  await page.goto(`${PAGES}/i/0b000000-0000-4000-8000-000000000000`);
  await page.getByText("Verified as github:acme/app@contributor").waitFor();
  await inspect(page, "build");
  const { items } = (await (await page.request.get(`${page.url()}/actions.json?outcome=hit`)).json()).actions;
  await page.goto(`${PAGES}/a/sha256/${items[0].digest}?build=0b000000-0000-4000-8000-000000000000`);
  await inspect(page, "hit");
  await page.locator(".meta").getByRole("link", { name: "0a000000" }).click();
  await page.getByText("Verified as github:acme/app@maintainer").waitFor();
});

await browser.close();
