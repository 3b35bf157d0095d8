// Uses the pages as a person would. `suite` runs this while the build `slow` waits for its gates.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { checkAccess } from "./access.mjs";
import { launch, newTab } from "./browser.mjs";
import { crawl, routeOf } from "./crawl.mjs";
import { inspect } from "./inspect.mjs";
import { brokenPromises, noteKeys } from "./keys.mjs";
import { GATES, GUARDED, MARKUP, OPEN, REPORT, UNUSED, actionPath, check, get, ids, json, targetPath, until } from "./site.mjs";

const browser = await launch();
const page = await newTab(browser, { timezoneId: "Asia/Kolkata", permissions: ["clipboard-read", "clipboard-write"] });
const shows = (text, selector = "main") => page.locator(selector, { hasText: text }).first().waitFor();
const passesInspection = async (...urls) => assert.deepEqual([...(await inspect(page, urls)).values()].flat(), []);

await check("a newcomer gets flags to copy", async () => {
  await passesInspection(UNUSED);
  await shows("Run your first build");
  await page.getByRole("button", { name: "Copy" }).first().click();
  const flags = await until(() => page.evaluate(() => navigator.clipboard.readText()));
  assert.ok(flags.includes(`--bes_results_url=${UNUSED}/i/`), flags);
});

await check("the overview shows the nodes, what runs, and what waits", async () => {
  await page.goto(OPEN);
  for (const text of ["node-2", "Running on node-1", "for a slot", "build //pages:slow"]) await shows(text);
  for (const path of ["/", "/queue", "/nodes/node-1"]) noteKeys(routeOf(path), await json(path));
  await passesInspection(`${OPEN}/queue`, `${OPEN}/i/${ids.slow}`);
});

await check("a running build says what it waits for, and its timing and actions include that", async () => {
  const build = `/i/${ids.slow}`;
  const { conclusions, critical_path } = await json(`${build}/timing`);
  assert.match(conclusions[0].text, /^The build waits for .*running.*\/\/pages:slow_\d.* is running on node-1\.$/);
  assert.equal(critical_path.items.at(-1).action.worker, "node-1");
  const { items } = (await json(`${build}/actions?outcome=unfinished`)).actions;
  assert.ok(items.some(({ progress }) => progress === "running"));
  const { actions } = await json("/queue?stage=queued&pool=default");
  assert.deepEqual([...new Set(actions.map(({ stage }) => stage))], ["queued"]);
});

await check("an action's output and its end appear without a reload", async () => {
  const running = await until(async () => (await json("/queue")).actions.find(({ stage }) => stage === "running"));
  await page.goto(`${OPEN}/search?q=operations/${running.operation}`);
  await shows("step one", ".term");
  noteKeys("/a/DIGEST", await json(`/a/sha256/${running.action}`));
  const elsewhere = () => get(`${GUARDED}/a/sha256/${running.action}.json`, { headers: { "x-key": "open-sesame" } });
  await until(async () => (await (await elsewhere()).json()).stderr?.tail === "step one\n");
  writeFileSync(`${GATES}/one`, "");
  await shows("step two", ".term");
  writeFileSync(`${GATES}/two`, "");
  await shows("Executed", ".meta");
  await until(async () => (await json(`/i?id=${ids.slow}`)).builds[0].status === "passed");
});

const compile = await actionPath("//:add", ids.changed);
const broken = await actionPath("//:broken", ids.broken);
const random = await actionPath("//pages:random", ids.markup);
const report = await actionPath(REPORT, ids.markup);
const folder = (await json(report)).outputs[0].digest;
const tree = `/tree/sha256/${folder}?packed=${folder}`;
const files = Object.fromEntries((await json(tree)).entries.map((entry) => [entry.path, entry]));

await check("a miss is explained down to the changed line", async () => {
  await page.goto(OPEN + compile);
  await page.getByRole("link", { name: "Why not cached" }).click();
  await shows("add.c", ".banner");
  await shows("a + b", "del");
  await shows("b + a", "ins");
});

await check("a failed action shows what it printed", async () => {
  const { run, stderr } = await json(broken);
  assert.equal(run.exit_code, 1);
  assert.match(stderr.tail, /undeclared/);
});

await check("a nondeterministic action is found after two runs", async () => {
  await until(async () => (await json(random)).conflict);
  assert.equal((await json(compile)).conflict, null);
  await page.goto(OPEN + random);
  await page.getByRole("link", { name: "See the difference" }).click();
  await shows(/\+ [0-9a-f-]{36}/, "ins");
  await page.goto(`${OPEN}/cache/determinism`);
  await shows("//pages:random");
});

await check("a flaky test shows both logs", async () => {
  await until(async () => (await json("/tests/flaky")).count);
  assert.deepEqual((await json("/tests/flaky")).tests.map(({ target }) => target), ["//:flaky_test"]);
  const logs = await json("/tests/flaky/logs?label=//:flaky_test");
  assert.match(logs.failed_log, /connection refused/);
  assert.doesNotMatch(logs.passed_log, /connection refused/);
});

await check("the builds have a price, and the example queries find them", async () => {
  assert.ok((await json("/cost")).total.cost > 0);
  for (const { sql } of (await json("/data/tools")).examples) {
    // A query that reaches its time limit on a loaded machine is sent again.
    await until(async () => (await json(`/data?q=${encodeURIComponent(sql)}`)).answer?.rows.length);
  }
});

await check("the history filters as people type", async () => {
  const found = async (query) => (await json(`/i?${query}`)).builds.map(({ id }) => id);
  assert.deepEqual(await found("user=+DEV1+"), [ids.broken, ids.changed]);
  assert.deepEqual(await found("branch=main&status=Failed&command=test"), [ids.tests]);
  assert.deepEqual(await found("target=:broken"), [ids.broken]);
  assert.equal((await json(`/i?id=${ids.silent}`)).builds[0].has_events, false);
  assert.match((await json("/i?status=green")).detail, /passed, failed/);
});

await check("the search box takes ids, digests, labels, commits and links", async () => {
  const commit = (await json(`/i?id=${ids.broken}`)).builds[0].commit.slice(0, 7);
  const file = files["page.txt"].digest;
  for (const [typed, path] of [
    [ids.broken.slice(0, 8).toUpperCase(), `/i/${ids.broken}`],
    [`${UNUSED}/i/${ids.tests}`, `/i/${ids.tests}`],
    [compile.split("/")[3], compile],
    [file, `/blob/sha256/${file}`],
    [`bytestream://127.0.0.1/blobs/${file}`, `/blob/sha256/${file}`],
    ["pages:random", "/t?label=//pages:random"],
    [commit, `/i?commit=${commit}`],
  ]) {
    assert.equal((await get(`${OPEN}/search?q=${encodeURIComponent(typed)}`)).url, OPEN + path);
  }
  noteKeys("/search", await json("/search?q=dev1"));
  await page.goto(`${OPEN}/nodes`);
  await page.keyboard.type("/node-2\n");
  await page.waitForURL(`${OPEN}/nodes/node-2`);
});

await check("times are in the reader's zone", async () => {
  await page.goto(OPEN + compile);
  assert.match(await page.locator("time").first().getAttribute("title"), /\+5:30|IST/);
});

await check("the pages of a long file add up to the file", async () => {
  let text = "";
  for (let part = { next: 0 }; part.next !== null; text += part.text) part = await json(`${files["long.txt"].url}&offset=${part.next}`);
  assert.ok(text === Array.from({ length: 50000 }, (_, index) => `${index + 1}\n`).join(""));
});

await check("users' markup is shown as text", async () => {
  for (const path of ["/i", `/i/${ids.markup}/log`, report, files["page.html"].url]) {
    await page.goto(OPEN + path);
    await shows(MARKUP);
  }
  await page.goto(OPEN + tree);
  await shows("<img src=x onerror=alert(1)>");
  assert.deepEqual(page.problems.splice(0), []);
});

await check("raw HTML and SVG never run", async () => {
  const raw = (name) => OPEN + files[name].url.replace("blob", "raw");
  for (const name of ["page.html", "images/chart.svg"]) {
    assert.match((await get(raw(name))).headers.get("content-security-policy"), /^sandbox;/);
    await Promise.all([page.waitForEvent("download"), assert.rejects(page.goto(raw(name)))]);
  }
  const tab = await newTab(browser);
  await tab.goto(raw("page.txt"));
  assert.equal(await tab.textContent("body"), `${MARKUP}\n`);
  await tab.close();
});

await check("filters and the theme work without JavaScript", async () => {
  const tab = await newTab(browser, { javaScriptEnabled: false });
  await tab.goto(`${OPEN}/i`);
  await tab.getByLabel("Branch").fill("subtract");
  await tab.keyboard.press("Enter");
  await tab.waitForURL(/subtract/);
  await tab.getByRole("button", { name: "dark" }).click();
  assert.match(await tab.locator("[data-theme=dark] tbody tr").textContent(), /build \/\/:broken.* UTC/);
  await tab.close();
});

await check("an unknown page names those that exist", async () => {
  assert.match((await json("/nothing")).detail, /\/queue.*\/metrics/);
});

const builds = Object.values(ids).map((id) => `/i/${id}`);
const actions = [compile, broken, random, report];
const others = [targetPath(REPORT), tree, `/i/${ids.passed}/vs/${ids.changed}`, `/search?q=nothing${encodeURIComponent(MARKUP)}`];
const { problems, pages } = await crawl(["/", ...builds, ...actions, ...others]);
await check("every link leads to a page with escaped text, a policy and a JSON form", () => assert.deepEqual(problems, []));
await check("the JSON keys are as documented", () => assert.deepEqual(brokenPromises(), []));
await check("every page without an id also works without data", async () => {
  for (const path of pages.map(routeOf).filter((route) => !/[A-Z]|^\/t(\/case)?$|logs/.test(route))) {
    assert.equal((await get(UNUSED + path)).status, 200, path);
  }
});
for (const [url, found] of await inspect(page, [...pages, "/nothing"].map((path) => OPEN + path))) {
  await check(`${routeOf(url.slice(OPEN.length))} is accessible, fits a phone and logs no error`, () => assert.deepEqual(found, []));
}
await check("so does the sign-in form", () => passesInspection(GUARDED));
await page.close();
// A node with only a required header has no tokens.
await checkAccess(browser, pages.filter((path) => path !== "/tokens"), files["page.txt"].digest.split("/")[0]);
await browser.close();
