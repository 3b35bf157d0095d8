// Reads the pages of the builds that `suite` has run. The last build starts once its page is open.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { launch, newTab } from "../pages/browser.mjs";
import { readManual } from "../pages/keys.mjs";
import { GATES, OPEN, check, get, json, until } from "../pages/site.mjs";

const id = (number) => `${number}c0ffee0-0000-4000-8000-000000000000`;
const [first, cached, changed, broken, tests, unresolved, silent, watched] = [1, 2, 3, 4, 5, 6, 7, 8].map((number) => `/i/${id(number)}`);
const text = async (path) => (await get(OPEN + path)).text();
const column = (list, key) => list.items.map((item) => item[key]);

const browser = await launch();
const page = await newTab(browser);
const shows = (hasText, selector = "main") => page.locator(selector, { hasText }).first().waitFor();

await check("a link that is opened early waits, then follows the build to its end", async () => {
  try {
    await page.goto(`${OPEN}/invocation/${id(8).toUpperCase()}`);
    await shows("Waiting for this build", "h1");
    writeFileSync(`${GATES}/watching`, "");
    await shows(/\/\/more:gated.*Running · node-1/, "tr");
    await shows("Running", ".meta");
  } finally {
    writeFileSync(`${GATES}/open`, "");
  }
  await shows("Passed", ".meta");
  await shows("Elapsed time", ".term");
});

// Rows reach the index in order, so those of all builds are there now.
await until(async () => (await json(watched)).build?.actions.executed === 1);

await check("a compile error comes first, with its target, command and output", async () => {
  const { failures } = await json(broken);
  assert.deepEqual(column(failures, "label"), ["//:broken"]);
  const [{ command, output, url }] = failures.items;
  assert.match(command, /broken\.c/);
  assert.match(output[0].text, /undeclared/);
  assert.equal((await json(url)).run.exit_code, 1);
  assert.match(await text(output[0].url), /undeclared/);
});

await check("a shell reads the repeat command as it was typed", async () => {
  const { command } = (await json(broken)).repeat;
  const words = execFileSync("sh", ["-c", `printf '%s\\n' ${command}`], { encoding: "utf8" }).trim().split("\n");
  assert.deepEqual([...words.slice(0, 2), ...words.slice(-2)], ["bazel", "build", "--build_metadata=NOTE=it's $5", "//:broken"]);
  assert.ok(!command.includes("--invocation_id"));
});

await check("an analysis error is quoted from the log, and files on the client are named as such", async () => {
  assert.match((await json(unresolved)).failures.items[0].output[0].text, /^ERROR: .*no such package 'absent'/);
  assert.match(await text(`${unresolved}/actions`), /did not use this cluster/);
  assert.match((await json(`${unresolved}/timing`)).notes[0], /stayed on the client/);
});

await check("a build without events has a page with its failure", async () => {
  const { build, failures } = await json(silent);
  assert.deepEqual([build.source, build.tool, build.status], ["requests", "bazel", "failed"]);
  assert.match(failures.items[0].command, /broken\.c/);
  assert.match(await text(failures.items[0].output[0].url), /undeclared/);
});

await check("a log of megabytes is searched, and a match links to its line", async () => {
  await page.goto(`${OPEN}${first}/log?q=+LINE+20000+of`);
  await shows("line 20000 of", "mark");
  await page.locator(".log a").click();
  await shows("line 20000 of", ".log > :target");
  await shows("line 19999 of", ".log");
  assert.equal((await text(`${first}/log/raw`)).match(/of a long log/g).length, 40000);
  assert.match(await text(`${first}/log`), /<span class="t-green">INFO/);
});

await check("tests show their cases, attempts, shards and logs", async () => {
  assert.deepEqual(column((await json(tests)).failures, "label"), ["//:failing_test"]);
  assert.deepEqual(column((await json(`${tests}/tests`)).tests, "status"), ["failed", "flaky", "passed", "passed"]);
  const test = (query) => json(`${tests}/test?label=//:${query}`);
  assert.deepEqual(column((await test("failing_test")).cases, "name"), ["divides", "adds", "rounds"]);
  const flaky = await test("flaky_test");
  assert.deepEqual(column(flaky.attempts, "status"), ["failed", "passed"]);
  assert.match(flaky.log.text, /connection refused/);
  assert.match((await test("sharded_test&attempt=3")).log.text, /shard 2/);
});

await check("an output is downloaded through its own build only", async () => {
  assert.deepEqual(column((await json(`${first}/targets?q=APP&status=Built`)).targets, "label"), ["//:app"]);
  const [{ download }] = (await json(`${first}/files?target=//:app`)).files.items;
  assert.equal(await text(download), "linked\n");
  assert.equal((await get(OPEN + download.replace(first, broken))).status, 404);
});

await check("the cache page has separate rates, and a miss links to its proof", async () => {
  assert.deepEqual((await json(`${cached}/cache`)).action_cache, { hits: 2, misses: 0 });
  await until(async () => (await json(`${first}/cache`)).cas.misses > 0);
  await page.goto(`${OPEN}${changed}/cache`);
  await page.getByLabel("Misses").getByRole("link", { name: "Input changed" }).first().click();
  await shows("b + a", "ins");
});

await check("a comparison names the option and the lost hit", async () => {
  const { settings, lost_hits } = await json(`${changed}/vs?with=${OPEN}${cached}/log`);
  assert.deepEqual(column(settings, "name"), ["--keep_going"]);
  assert.ok(lost_hits.items.some(({ after }) => after.target === "//:add"));
  const { results } = await json(`${changed}/vs/${id(4)}`);
  assert.deepEqual(results.items[0], { kind: "target", name: "//:broken", before: null, after: "failed" });
});

await check("a group lists its builds in order", async () => {
  await page.goto(OPEN + first);
  const group = await page.getByRole("link", { name: "ci/job.7" }).getAttribute("href");
  await until(async () => (await json(group)).builds.length === 7);
  assert.deepEqual((await json(group)).builds.map((build) => build.id), [1, 2, 3, 4, 5, 6, 8].map(id));
});

await check("the timeline has Bazel's profile, and the keyboard opens an action", async () => {
  const timing = await json(`${changed}/timing`);
  assert.equal(timing.critical_path_estimated, false);
  assert.ok(column(timing.phases, "name").includes("Load, analyze dependencies and build artifacts"));
  await page.goto(`${OPEN}${first}/timing`);
  await shows("Select a bar", ".readout");
  await page.getByLabel("Highlight").fill("//:add add.c");
  await page.locator(".viewport").press("n");
  await shows("node-1", ".readout");
  await page.keyboard.press("Enter");
  await page.waitForURL(/\/a\/sha256\//);
});

await check("an action has the name of its source, also as a cache hit", async () => {
  for (const build of [first, cached]) assert.deepEqual(column((await json(`${build}/actions?q=add.c`)).actions, "source"), ["add.c"]);
});

await check("the overview and the timing page give the same answer about time", async () => {
  const [answer] = (await json(`${first}/timing`)).conclusions;
  assert.match(answer.kind, /^time_/);
  assert.deepEqual((await json(first)).conclusions[0], answer);
});

await check("without JavaScript the timeline is a table", async () => {
  const tab = await newTab(browser, { javaScriptEnabled: false });
  await tab.goto(`${OPEN}${first}/timing`);
  assert.equal(await tab.isVisible("#timeline"), false);
  await tab.getByRole("link", { name: "The timeline as a table" }).click();
  await tab.getByRole("row", { name: /\/\/:add.*node-1/ }).waitFor();
});

await check("a wrong parameter is named", async () => {
  assert.match((await json(`${first}/actions?sort=size`)).detail, /sort must be one of: total/);
  assert.match((await json(`${first}/log?limit=0`)).detail, /limit must be from 1/);
  assert.match((await json(`${tests}/test?label=//:flaky_test&attempt=3`)).detail, /has 2 attempts/);
  assert.deepEqual((await json(`${first}/targets?offset=18446744073709551615`)).targets.items, []);
});

await check("each page has the JSON keys that docs/reference/pages-json.md lists", async () => {
  const routes = [...readManual()].filter(([route]) => /^\/(i\/ID|g\/)/.test(route));
  const [hash] = (await json(tests)).failures.items[0].output[0].url.match(/[0-9a-f]{64}/);
  assert.ok(routes.length >= 14);
  for (const [route, objects] of routes) {
    const path = route.replaceAll("ID", id(5)).replace("HASH", hash).replace("NAME", "ci%2Fjob.7");
    assert.deepEqual(Object.keys(await json(`${path}?label=//:failing_test`)), objects.get("."), route);
  }
});

await check("the browser logged no error", () => assert.deepEqual(page.problems, []));
await browser.close();
