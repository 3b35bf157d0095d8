// Sessions and share links, on the node that has --required_header.

import assert from "node:assert/strict";
import { newTab } from "./browser.mjs";
import { linksOf } from "./crawl.mjs";
import { GUARDED, check, get, ids, jsonPath } from "./site.mjs";

const statusOf = async (path, options) => (await get(GUARDED + path, options)).status;
const cookieOf = async (page) => (await page.context().cookies()).map(({ name, value }) => `${name}=${value}`).join("; ");

// `pages` has one address for each route. `foreignHash` is that of a file of another build.
export async function checkAccess(browser, pages, foreignHash) {
  const page = await newTab(browser);
  const build = `/i/${ids.tests}`;
  let link;

  await check("every page needs the header", async () => {
    for (const path of [...pages, ...pages.map(jsonPath), "/cluster", "/nothing"]) assert.equal(await statusOf(path), 401, path);
    assert.equal(await statusOf("/i.json", { headers: { "x-key": "open-sesame" } }), 200);
    assert.equal(await statusOf("/healthz"), 200);
  });

  await check("a browser signs in, shares a build and signs out", async () => {
    await page.goto(GUARDED + build);
    await page.getByLabel("x-key").fill("wrong");
    await page.keyboard.press("Enter");
    await page.getByText("not correct").waitFor();
    await page.getByLabel("x-key").fill(" open-sesame ");
    await page.keyboard.press("Enter");
    await page.getByRole("link", { name: "Share", exact: true }).click();
    link = await page.getByText("?share=").textContent();
    assert.equal(await page.evaluate(() => document.cookie), "");
    assert.equal(await statusOf("/distrust", { headers: { cookie: await cookieOf(page) } }), 401);
    await page.getByRole("button", { name: "Sign out" }).click();
    await page.getByLabel("x-key").waitFor();
  });

  await check("a share link opens its build, and every link there works", async () => {
    assert.equal((await page.goto(link)).status(), 200);
    const headers = { cookie: await cookieOf(page) };
    const paths = new Set([build]);
    for (const path of paths) {
      const response = await get(GUARDED + path, { headers });
      const text = await response.text();
      const isLeftOut = response.status === 403 && path.includes("/files/") && text.includes("A share link leaves");
      if (isLeftOut) continue;
      assert.equal(response.status, 200, path);
      if (!path.includes("?")) linksOf(text).forEach((next) => next !== "/" && paths.add(next));
    }
    assert.ok(paths.has(`${build}/log`));
  });

  await check("a share link opens nothing else", async () => {
    const token = new URL(link).searchParams.get("share");
    const headers = { cookie: `bbb_share=${token}; bbb_session=${token}` };
    const others = pages.map((path) => path.replaceAll(ids.tests, ids.passed));
    const raw = pages.find((path) => path.startsWith("/blob/")).replace("blob", "raw");
    for (const path of [...others, raw, `${build}/vs/${ids.passed}`, `/share/${ids.tests}`, "/metrics"]) {
      assert.equal(await statusOf(`${path}${path.includes("?") ? "&" : "?"}share=${token}`, { headers }), 401, path);
    }
    for (const end of ["", "/raw"]) assert.equal(await statusOf(`${build}/files/${foreignHash}${end}`, { headers }), 404);
  });

  await check("a form from another origin is refused", async () => {
    const form = { method: "POST", body: "value=open-sesame", headers: { origin: "http://other.example" } };
    assert.equal(await statusOf("/login", form), 403);
  });
  await page.close();
}
