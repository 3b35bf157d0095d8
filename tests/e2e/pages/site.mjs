// The nodes and builds that `suite` has set up, and how a check reports.

import { setTimeout as pause } from "node:timers/promises";
import { TIMEOUT_MS } from "./browser.mjs";

export const { OPEN, GUARDED, UNUSED, GATES } = process.env;
export const MARKUP = "<script>alert(1)</script>";
export const REPORT = "//pages:<script>alert(1)<script>";

const names = ["passed", "changed", "broken", "tests", "markup", "silent", "slow"];
export const ids = Object.fromEntries(names.map((name, index) => [name, `${index + 1}c0ffee0-0000-4000-8000-000000000000`]));

export const jsonPath = (path) => (path === "/" ? "/index.json" : path.replace(/\?|$/, ".json$&"));
// A connection is not reused, because the node may close an idle one just as a request is sent.
export const get = (url, { headers, ...options } = {}) =>
  fetch(url, { ...options, headers: { accept: "text/html", connection: "close", ...headers } });
export const json = async (path) => (await get(OPEN + jsonPath(path))).json();
export const targetPath = (label) => `/t?label=${encodeURIComponent(label)}`;

// Repeats `probe` until it returns something.
export async function until(probe) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await pause(200)) {
    const value = await probe();
    if (value) return value;
  }
  throw new Error(`never true: ${probe}`);
}

// The page of the action that a build ran for a target.
export async function actionPath(label, build) {
  const ran = (row) => row.invocation === build && row.outcome === "executed";
  const row = await until(async () => (await json(targetPath(label))).actions?.rows.find(ran));
  return `/a/sha256/${row.action}`;
}

// Prints a verdict for `suite` to count.
export async function check(what, body) {
  try {
    await body();
    console.log(`pass ${what}`);
  } catch (error) {
    console.log(`fail ${what}`);
    console.error(`${what}: ${error.stack.slice(0, 3000)}`);
  }
}
