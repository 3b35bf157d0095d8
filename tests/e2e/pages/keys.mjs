// Compares the keys of the pages' JSON with docs/reference/pages-json.md.

import { readFileSync, writeFileSync } from "node:fs";

const MANUAL = new URL("../../../docs/reference/pages-json.md", import.meta.url);
// Objects whose keys are chosen by users.
const OPEN_ENDED = /\.platform$/;
// A list of up to this many keys is repeated, because a reference to it would be no shorter.
const MAX_REPEATED_KEYS = 4;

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
  for (const [route, objects] of readManual()) {
    if (!undocumented.delete(route)) problems.push(`${route} was not reached`);
    for (const [path, keys] of objects) {
      const found = seen.get(route)?.get(path);
      const lost = keys.filter((key) => found && !found.ever.has(key));
      if (lost.length > 0) problems.push(`${route}: ${path} lacks ${lost}`);
    }
  }
  return [...problems, ...[...undocumented].map((route) => `${route} is not documented; see BBB_WRITE_KEYS`)];
}

// For each route, the documented keys of the objects at each path.
export function readManual() {
  const routes = new Map();
  for (const section of readFileSync(MANUAL, "utf8").split("\n## ").slice(1)) {
    const objects = new Map();
    for (const route of unquote(section.split("\n")[0])) routes.set(route, objects);
    for (const [, paths, keys] of section.matchAll(/^\| (`.+`) \| (.+) \|$/gm)) {
      const [earlierPath, earlierRoute] = unquote(keys);
      const listed = earlierRoute ? routes.get(earlierRoute).get(earlierPath) : keys.split(", ");
      for (const path of unquote(paths)) objects.set(path, listed);
    }
  }
  return routes;
}

// Each long list of keys stands once. Objects with the same keys share a row, and a route that adds nothing shares an earlier section.
function writeManual() {
  const [introduction] = readFileSync(MANUAL, "utf8").split("\n## ");
  const listed = new Set();
  const references = new Map();
  const sections = [];
  for (const route of [...seen.keys()].sort()) {
    const objects = [...seen.get(route)]
      .map(([path, { always }]) => [path, always.join(", ")])
      .filter(([, keys]) => keys !== "")
      .filter((object, index) => index === 0 || (!listed.has(`${object}`) && listed.add(`${object}`)));
    const [[, rootKeys]] = objects;
    const twin = objects.length === 1 && sections.find((section) => section.rootKeys === rootKeys);
    if (twin) twin.routes.push(route);
    else sections.push({ routes: [route], rootKeys, rows: rowsOf(route, objects, references) });
  }
  const tables = sections.map(({ routes, rows }) => `\n## ${quote(routes)}\n\n| object | keys |\n|---|---|\n${rows.join("")}`);
  writeFileSync(MANUAL, introduction + tables.join(""));
}

// `references` has the words that refer to each list of keys in earlier rows, and gets those for the new lists.
function rowsOf(route, objects, references) {
  const pathsByKeys = new Map();
  for (const [path, keys] of objects) pathsByKeys.set(keys, [...(pathsByKeys.get(keys) ?? []), path]);
  return [...pathsByKeys].map(([keys, paths]) => {
    const row = `| ${quote(paths)} | ${references.get(keys) ?? keys} |\n`;
    if (!references.has(keys) && keys.split(", ").length > MAX_REPEATED_KEYS) references.set(keys, `as \`${paths[0]}\` of \`${route}\``);
    return row;
  });
}

const quote = (names) => names.map((name) => `\`${name}\``).join(", ");
const unquote = (text) => [...text.matchAll(/`(.+?)`/g)].map(([, name]) => name);
