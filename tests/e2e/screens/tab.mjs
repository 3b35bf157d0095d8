// One tab of Chromium for `tab.py`. Each line of stdin names a step and its arguments, and each line of stdout has the result as a list of texts.

import { createInterface } from "node:readline";
import { accessibilityProblems, launch, newTab, overflowProblems } from "../pages/browser.mjs";

const WIDE = 1280;
const NARROW = 360;

const browser = await launch();
const page = await newTab(browser);

// Runs in the browser. The cells that have text and are not wholly on the screen, or lack their heading.
function lostCells() {
  const isLost = (cell) => {
    const heading = cell.closest("table").rows[0].cells[cell.cellIndex];
    const needsNoName = cell.cellIndex === 0 || cell.querySelector("button");
    const isNamed = needsNoName || heading.checkVisibility() || getComputedStyle(cell, "::before").content.includes(heading.textContent);
    return !cell.checkVisibility() || cell.getBoundingClientRect().right > innerWidth || !isNamed;
  };
  const cells = [...document.querySelectorAll(".table[role=group] td")].filter((cell) => cell.textContent.trim() && !cell.closest("details"));
  return cells.filter(isLost).map((cell) => `the cell "${cell.textContent}" is lost`);
}

const steps = {
  async signIn(origin, token) {
    await page.context().clearCookies();
    await page.goto(`${origin}/login`);
    await page.getByLabel("Token").fill(token);
    await Promise.all([page.waitForURL(`${origin}/`), page.keyboard.press("Enter")]);
  },
  open: async (url) => (await page.goto(url)).status(),
  async follow(selector) {
    await Promise.all([page.waitForEvent("load"), page.locator(selector).first().click()]);
  },
  async fill(label, value) {
    await page.getByLabel(label, { exact: true }).fill(value);
    await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
  },
  texts: async (selector) => (await page.locator(selector).allInnerTexts()).map((text) => text.replace(/\s+/g, " ").trim()),
  links: (selector) => page.locator(selector).evaluateAll((links) => links.map((link) => link.getAttribute("href"))),
  focus: (selector) => page.locator(selector).first().focus(),
  click: (selector) => page.locator(selector).first().click(),
  select: (selector) => page.locator(selector).first().selectText(),
  unselect: () => page.evaluate(() => getSelection().removeAllRanges()),
  focused: () => page.evaluate(() => document.activeElement.getAttribute("href") ?? document.activeElement.ariaLabel),
  async inspect(file) {
    const problems = [];
    // A refresh would remove elements that axe is looking at.
    await page.evaluate(() => document.querySelector("main").setAttribute("data-static", ""));
    for (const width of [NARROW, WIDE]) {
      await page.setViewportSize({ width, height: 600 });
      for (const colorScheme of ["dark", "light"]) {
        await page.emulateMedia({ colorScheme });
        problems.push(...(await overflowProblems(page)));
        await page.screenshot({ path: `${file}-${width}-${colorScheme}.png`, fullPage: true });
      }
      problems.push(...(await page.evaluate(lostCells)), ...(await accessibilityProblems(page)));
    }
    await page.evaluate(() => document.querySelector("main").removeAttribute("data-static"));
    return [...problems, ...page.problems.splice(0)];
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [step, ...values] = JSON.parse(line);
  console.log(JSON.stringify([(await steps[step](...values)) ?? []].flat().map(String)));
}
await browser.close();
