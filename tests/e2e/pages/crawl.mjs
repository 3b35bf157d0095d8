// Follows the links of the pages, and holds each kind of page to the rules that all must meet.

import assert from "node:assert/strict";
import { accessibilityProblems, overflowProblems } from "./browser.mjs";
import { noteKeys } from "./keys.mjs";
import { OPEN, get, jsonPath } from "./site.mjs";

// How many addresses are fetched for each route and set of parameter names.
const SAMPLES = Number(process.env.BBB_SAMPLES ?? 7);

export const routeOf = (path) =>
  path
    .split("?")[0]
    .replace(/[0-9a-f]{8}-[0-9a-f-]{27}/g, "ID")
    .replace(/(sha256\/)?[0-9a-f]{64}\/\d+/, "DIGEST")
    .replace(/[0-9a-f]{64}/, "HASH")
    .replace(/^\/(nodes|g)\/.+/, "/$1/NAME");

export const linksOf = (html) =>
  [...html.matchAll(/<a [^>]*href="(\/[^"#]*)/g)].map(([, path]) => path.replaceAll("&amp;", "&")).filter((path) => !/^[^?]*\.json/.test(path));

// Returns the problems found, and for each route the address of its longest page.
export async function crawl(start) {
  const queue = new Set(start);
  const counts = new Map();
  const longest = new Map();
  const problems = [];
  for (const path of queue) {
    const route = routeOf(path);
    const parameters = [...new URL(OPEN + path).searchParams.keys()].sort();
    const shape = `${route}?${parameters}`;
    counts.set(shape, (counts.get(shape) ?? 0) + 1);
    if (counts.get(shape) > (/[A-Z]|^\/t$/.test(route) ? SAMPLES : 1) && !start.includes(path)) continue;
    try {
      const html = await fetchPage(path);
      if (html.length > (longest.get(route)?.length ?? 0)) longest.set(route, { path, length: html.length });
      if (parameters.length < 2) linksOf(html).forEach((link) => queue.add(link));
    } catch (error) {
      problems.push(`${path}: ${error.message}`);
    }
  }
  return { problems, pages: [...longest.values()].map(({ path }) => path) };
}

async function fetchPage(path) {
  const response = await get(OPEN + path);
  const html = await response.text();
  assert.equal(response.status, 200);
  assert.match(response.headers.get("content-security-policy"), /default-src 'none'/);
  assert.equal(response.headers.get("x-content-type-options"), "nosniff");
  if (response.redirected || !response.headers.get("content-type").startsWith("text/html")) return "";
  assert.ok(!/<script>|<img src=x/.test(html), "a user's markup is not escaped");
  assert.ok(!html.includes("planted-token"), "a secret is shown");
  assert.ok(/<\/h1>.*?<\/header>.*>[^<]+<.*<\/main>/s.test(html), "there is no content without JavaScript");
  const twin = await get(OPEN + jsonPath(path));
  assert.equal(twin.status, 200);
  noteKeys(routeOf(path), await twin.json());
  return html;
}

// Opens a page light and wide, then dark and narrow.
export async function inspect(page, url) {
  await page.goto(url);
  // A refresh in the middle of the analysis would remove elements that axe is looking at.
  await page.evaluate(() => (document.querySelector("main").dataset.static = ""));
  const problems = [...(await accessibilityProblems(page)), ...(await overflowProblems(page))];
  await page.setViewportSize({ width: 360, height: 800 });
  await page.emulateMedia({ colorScheme: "dark" });
  problems.push(...(await overflowProblems(page)));
  problems.push(...(await accessibilityProblems(page, ["color-contrast", "scrollable-region-focusable"])));
  await page.setViewportSize({ width: 1280, height: 800 });
  await page.emulateMedia({ colorScheme: "light" });
  assert.deepEqual([...problems, ...page.problems.splice(0)], []);
}
