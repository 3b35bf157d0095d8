#!/usr/bin/env node
// Takes screenshots of pages, and prints their console errors and sideways scrolling.
//
//   shoot.mjs [--out=target/shots] [--looks=1280,360d] [--height=1600] [--axe] SERVER NAME=PATH...
//   shoot.mjs http://127.0.0.1:1234 home=/ failed='/i?status=failed'
//
// A look is a width, with `d` for dark. The files are OUT/NAME-LOOK.png, at most --height high.
// CSS and JavaScript come from crates/*/*/assets below the current folder, so a change of style
// needs no rebuild.

import { existsSync } from "node:fs";
import { basename } from "node:path";
import { parseArgs } from "node:util";
import { accessibilityProblems, launch, newTab, overflowProblems } from "./browser.mjs";

const { values: flags, positionals: [server, ...shots] } = parseArgs({
  allowPositionals: true,
  options: {
    out: { type: "string", default: "target/shots" },
    looks: { type: "string", default: "1280,360d" },
    height: { type: "string", default: "1600" },
    axe: { type: "boolean" },
  },
});

const browser = await launch();
const page = await newTab(browser);
await page.route("**/assets/*", (route) => {
  const name = basename(new URL(route.request().url()).pathname);
  const path = ["base/html", "api/web"].map((crate) => `crates/${crate}/assets/${name}`).find(existsSync);
  return path ? route.fulfill({ path }) : route.continue();
});
for (const shot of shots) {
  const [name, path] = shot.split(/=(.*)/);
  const response = await page.goto(server + path, { waitUntil: "networkidle" });
  for (const look of flags.looks.split(",")) {
    const width = parseInt(look);
    await page.setViewportSize({ width, height: 600 });
    await page.emulateMedia({ colorScheme: look.endsWith("d") ? "dark" : "light" });
    page.problems.push(...(await overflowProblems(page)));
    if (flags.axe) page.problems.push(...(await accessibilityProblems(page)));
    const file = `${flags.out}/${name}-${look}.png`;
    await page.screenshot({ path: file, fullPage: true, clip: { x: 0, y: 0, width, height: Number(flags.height) } });
    console.log([`${response.status()} ${file}`, ...page.problems.splice(0)].join("\n    "));
  }
}
await browser.close();
