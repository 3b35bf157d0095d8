// Holds pages to the rules of axe-core, to the width of a phone, and to a quiet console.
//
// Most of the time would go to starting a document and axe-core, and to the contrast of text that looks like other text.
// So pages with the same styles and scripts take turns in one document, and each look of text is measured once.
// Under BBB_LONG=yes every page is opened and measured in full.

import { accessibilityProblems, overflowProblems } from "./browser.mjs";
import { get } from "./site.mjs";

const IS_LONG = process.env.BBB_LONG === "yes";
const WIDE = { width: 1280, colorScheme: "light", options: { rules: { "color-contrast": { enabled: false } } } };
const NARROW = { width: 360, colorScheme: "dark", options: { runOnly: ["scrollable-region-focusable"] } };

const measuredLooks = new Set();

// Returns the problems of each address.
export async function inspect(page, urls) {
  const problems = new Map(urls.map((url) => [url, []]));
  for (const documents of await groupByAssets(urls)) {
    await page.goto(documents[0].url);
    // A refresh in the middle of the analysis would remove elements that axe is looking at.
    await page.evaluate(() => {
      const { dataset } = document.querySelector("main");
      dataset.static = "";
      delete dataset.live;
    });
    // The second look starts with the page that the first ended with.
    for (const [look, order] of [[WIDE, documents], [NARROW, documents.toReversed()]]) {
      await wear(page, look);
      for (const { url, html } of order) {
        if (url !== order[0].url) await page.evaluate(replaceBody, html);
        problems.get(url).push(...(await examine(page, look)));
      }
    }
    await wear(page, WIDE);
  }
  return problems;
}

async function groupByAssets(urls) {
  const groups = new Map();
  for (const url of urls) {
    const html = await (await get(url)).text();
    // A page with a script of its own needs that script to run on it.
    const isAlone = IS_LONG || html.split("<script").length > 2;
    const key = isAlone ? url : html.slice(html.indexOf("</title>"), html.indexOf("</head>"));
    groups.set(key, [...(groups.get(key) ?? []), { url, html }]);
  }
  return groups.values();
}

async function wear(page, { width, colorScheme }) {
  await page.setViewportSize({ width, height: 800 });
  await page.emulateMedia({ colorScheme });
}

async function examine(page, { options }) {
  const problems = [...(await overflowProblems(page)), ...(await accessibilityProblems(page, options))];
  const looks = await page.evaluate(markNewLooks, IS_LONG ? null : [...measuredLooks]);
  for (const look of looks) measuredLooks.add(look);
  if (looks.length > 0) problems.push(...(await accessibilityProblems(page, { runOnly: ["color-contrast"] }, "[data-measure]")));
  return [...problems, ...page.problems.splice(0)];
}

// Runs in the browser. The content security policy applies to the new elements too.
function replaceBody(html) {
  const parsed = new DOMParser().parseFromString(html, "text/html");
  document.title = parsed.title;
  document.body.replaceWith(parsed.body);
}

// Runs in the browser. Marks the first text of each look that is not `known`, or the whole page, and returns those looks.
function markNewLooks(known) {
  for (const element of document.querySelectorAll("[data-measure]")) delete element.dataset.measure;
  if (!known) {
    document.body.dataset.measure = "";
    return ["all"];
  }
  const backdrop = (element) => {
    if (!element) return "";
    const { backgroundColor, opacity } = getComputedStyle(element);
    return (backgroundColor === "rgba(0, 0, 0, 0)" && opacity === "1" ? "" : backgroundColor + opacity) + backdrop(element.parentElement);
  };
  const seen = new Set(known);
  for (const element of document.body.querySelectorAll("*")) {
    const hasText = element.matches("input, select, textarea") || [...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim().length > 1);
    if (!hasText || !element.checkVisibility()) continue;
    const { color, fontSize, fontWeight } = getComputedStyle(element);
    const look = [element.tagName, color, fontSize, fontWeight, backdrop(element)].join();
    if (!seen.has(look)) element.dataset.measure = "";
    seen.add(look);
  }
  return [...seen].slice(known.length);
}
