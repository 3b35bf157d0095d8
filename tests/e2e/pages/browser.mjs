// Chromium, and the checks that every page must pass. `scripts/setup-clients browser` installs what this needs.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";

const clients = process.env.BBB_CLIENTS ?? fileURLToPath(new URL("../../../target/clients", import.meta.url));
// Loads the packages of a tool of tests/tools.txt.
export const packagesOf = (tool) => createRequire(resolve(clients, tool, "package.json"));
const installed = packagesOf("browser");

const AXE = readFileSync(installed.resolve("axe-core/axe.min.js"), "utf8");

export const TIMEOUT_MS = 120000;

// Starts a browser that can reach nothing but loopback.
export function launch() {
  return installed("playwright-core").chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 127.0.0.2"],
  });
}

// Opens a tab with its own cookies. `page.problems` collects console errors (which include
// violations of the content security policy), exceptions, dialogs and requests to other hosts.
export async function newTab(browser, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, locale: "en-GB", ...options });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.problems = [];
  page.on("pageerror", (error) => page.problems.push(`exception: ${error.message}`));
  page.on("console", (message) => {
    const isOwnStatus = /status of \d+/.test(message.text()) && !message.location().url.includes("/assets/");
    if (message.type() === "error" && !isOwnStatus) page.problems.push(`console: ${message.text()}`);
  });
  page.on("dialog", (dialog) => {
    page.problems.push(`a script opened a dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  page.on("request", (request) => {
    if (!/^(data:|https?:\/\/127\.0\.0\.1:)/.test(request.url())) page.problems.push(`request to ${request.url()}`);
  });
  return page;
}

// The serious and critical findings of axe-core, with these options of its own, within the elements that match `scope`.
export async function accessibilityProblems(page, options = {}, scope = undefined) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
  return page.evaluate(async ([options, scope]) => {
    const { violations } = await axe.run(scope ?? document, { ...options, preload: false, resultTypes: ["violations"] });
    return violations
      .filter(({ impact }) => impact === "serious" || impact === "critical")
      .map(({ id, nodes }) => `axe ${id}: ${nodes[0].html.slice(0, 200)}`);
  }, [options, scope]);
}

export async function overflowProblems(page) {
  const excess = await page.evaluate(async () => {
    // Charts follow a new width in the next frame.
    await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
    return document.documentElement.scrollWidth - innerWidth;
  });
  return excess > 0 ? [`scrolls sideways by ${excess} px at ${page.viewportSize().width} px`] : [];
}
