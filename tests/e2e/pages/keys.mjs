// Compares the keys of the pages' JSON with docs/reference/pages-json.md.

import { readFileSync, writeFileSync } from "node:fs";

const MANUAL = new URL("../../../docs/reference/pages-json.md", import.meta.url);
// Objects whose keys are chosen by users.
const OPEN_ENDED = /\.platform$/;

// For each route, the keys of the objects at each path.
const seen = new Map();

export function noteKeys(route, value, path = "") {
  if (Array.isArray(value)) return value.forEach((item) => noteKeys(route, item, `${path}[]`));
  if (value === null || typeof value !== "object" || OPEN_ENDED.test(path)) return;
  const objects = seen.get(route) ?? seen.set(route, new Map()).get(route);
  const { always, ever } = objects.get(path || ".") ?? { always: Object.keys(value), ever: [] };
  objects.set(path || ".", { always: always.filter((key) => key in value), ever: new Set([...ever, ...Object.keys(value)]) });
  for (const [key, child] of Object.entries(value)) noteKeys(route, child, `${path}.${key}`);
}

// The documented keys that an answer lacked, and the routes that only one side has.
export function brokenPromises() {
  if (process.env.BBB_WRITE_KEYS) writeManual();
  const problems = [];
  const undocumented = new Set(seen.keys());
  for (const section of readFileSync(MANUAL, "utf8").split("\n## ").slice(1)) {
    const route = section.split("`")[1];
    if (!undocumented.delete(route)) problems.push(`${route} was not reached`);
    for (const [, path, keys] of section.matchAll(/^\| `(.+)` \| (.+) \|$/gm)) {
      const found = seen.get(route)?.get(path);
      const lost = keys.split(", ").filter((key) => found && !found.ever.has(key));
      if (lost.length > 0) problems.push(`${route}: ${path} lacks ${lost}`);
    }
  }
  return [...problems, ...[...undocumented].map((route) => `${route} is not documented; see BBB_WRITE_KEYS`)];
}

function writeManual() {
  const [introduction] = readFileSync(MANUAL, "utf8").split("\n## ");
  const listed = new Set();
  const sections = [...seen.keys()].sort().map((route) => {
    const objects = [...seen.get(route)].filter(([, { always }]) => always.length > 0);
    const rows = objects
      .map(([path, { always }]) => `| \`${path}\` | ${always.join(", ")} |\n`)
      .filter((row, index) => index === 0 || (!listed.has(row) && listed.add(row)));
    return `\n## \`${route}\`\n\n| object | keys |\n|---|---|\n${rows.join("")}`;
  });
  writeFileSync(MANUAL, introduction + sections.join(""));
}
