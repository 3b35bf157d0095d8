// Checks the content and sizes of the pages of the generated build, and prints their times.

import assert from "node:assert/strict";
import { launch, newTab } from "../pages/browser.mjs";
import { OPEN, check, get, json, until } from "../pages/site.mjs";

const MAX_HTML_BYTES = 100_000;
const MAX_SCRIPT_BYTES = 120_000;
const count = Number(process.argv[2]);
const report = (text) => console.error(`    ${text}`);

async function timed(path) {
  const started = performance.now();
  const response = await get(OPEN + path);
  assert.equal(response.status, 200, path);
  const { byteLength } = await response.arrayBuffer();
  return { bytes: byteLength, ms: Math.round(performance.now() - started) };
}

await until(async () => (await json("/i/large/details")).build?.actions.executed === count);

await check(`no page of a build of ${count} actions exceeds 100 KB`, async () => {
  for (const page of ["", "/actions", "/actions?sort=name&q=MODULE1", "/timing", "/cache", "/vs/large"]) {
    const [first, again] = [await timed(`/i/large${page}`), await timed(`/i/large${page}`)];
    report(`/i/large${page}: ${first.bytes} bytes, ${first.ms} ms, then ${again.ms} ms`);
    assert.ok(first.bytes <= MAX_HTML_BYTES, page);
  }
});

await check("its actions are filtered, sorted and paged", async () => {
  const list = async (query) => (await json(`/i/large/actions?reason=+NEW&sort=run&${query}`)).actions;
  const [both, second] = [await list("limit=100"), await list("offset=50")];
  assert.equal(both.total, Math.ceil(count / 10));
  assert.deepEqual(second.items, both.items.slice(50));
  assert.deepEqual(both.items, both.items.toSorted((a, b) => b.exec_us - a.exec_us));
  assert.deepEqual((await json("/i/large/timing")).workers.items.map(({ slots }) => slots), Array(8).fill(16));
});

const browser = await launch();
const page = await newTab(browser, { viewport: { width: 1920, height: 1080 } });
// The first navigation includes the start of the browser.
await page.goto(`${OPEN}/i/large`);
await page.goto(`${OPEN}/i/large/timing`);
const painted = await until(() => page.evaluate(() => performance.getEntriesByName("timeline-painted")[0]?.startTime));
report(`timeline: painted ${Math.round(painted)} ms after the start of navigation`);

await check("the timeline needs at most 120 KB of script", async () => {
  const resources = await page.evaluate(() => performance.getEntriesByType("resource").map((entry) => entry.toJSON()));
  const bytes = resources.filter(({ name }) => name.includes(".js")).reduce((sum, entry) => sum + entry.decodedBodySize, 0);
  report(`timeline: ${bytes} bytes of script, ${resources.find(({ name }) => name.includes("/timeline?")).encodedBodySize} of data`);
  assert.ok(bytes > 0 && bytes <= MAX_SCRIPT_BYTES);
});

await check("the timeline pans and zooms, and has every action", async () => {
  const picture = () => page.locator("canvas").evaluate(async (canvas) => {
    await new Promise(requestAnimationFrame);
    return canvas.toDataURL();
  });
  const viewport = page.locator(".viewport");
  const pictures = new Set([await picture()]);
  for (const key of ["+", "ArrowRight"]) {
    await viewport.press(key);
    pictures.add(await picture());
  }
  assert.equal(pictures.size, 3);
  const rate = await viewport.evaluate(async (element, frames) => {
    const started = performance.now();
    for (let frame = 0; frame < frames; frame++) {
      element.dispatchEvent(new KeyboardEvent("keydown", { key: frame & 4 ? "ArrowRight" : "ArrowLeft" }));
      await new Promise(requestAnimationFrame);
    }
    return (frames * 1000) / (performance.now() - started);
  }, 90);
  report(`timeline: pans at ${Math.round(rate)} frames a second`);
  const bars = count + (await json("/i/large/timing")).critical_path.total;
  await page.getByLabel("Highlight").fill("//SERVICES");
  assert.equal((await page.textContent(".readout")).replaceAll(",", ""), `${bars} of ${bars} bars match.`);
  assert.deepEqual(page.problems, []);
});
await browser.close();
