// Follows the links of the pages, and holds each kind of page to the rules that all must meet.

import assert from "node:assert/strict";
import { noteKeys } from "./keys.mjs";
import { OPEN, get, jsonPath } from "./site.mjs";

// How many addresses are fetched for each route and set of parameter names. The manual of keys needs many.
const SAMPLES = process.env.BBB_LONG === "yes" || process.env.BBB_WRITE_KEYS ? 7 : 3;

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
  // The report of a build that may still grow.
  assert.equal(response.status === 202 && path.endsWith(".md") ? 200 : response.status, 200);
  assert.match(response.headers.get("content-security-policy"), /default-src 'none'/);
  assert.equal(response.headers.get("x-content-type-options"), "nosniff");
  if (response.redirected || !response.headers.get("content-type").startsWith("text/html")) return "";
  assert.ok(!/<script>|<img src=x/.test(html), "a user's markup is not escaped");
  assert.ok(!html.includes("planted-token"), "a secret is shown");
  assert.ok(/<\/h1>.*?<\/header>.*>[^<]+<.*<\/main>/s.test(html), "there is no content without JavaScript");
  assert.ok(!/<form class="filters".*class="conclusions"/s.test(html), "filters stand above the findings");
  const twin = await get(OPEN + jsonPath(path));
  assert.equal(twin.status, 200);
  noteKeys(routeOf(path), await twin.json());
  return html;
}
