// An administrator, a developer, a partner and a guest use the web UI in Chromium. test_sessions.py runs this.

import assert from "node:assert/strict";
import { accessibilityProblems, launch, newTab, overflowProblems } from "../pages/browser.mjs";

const { FIRST, SECOND, ADMIN, DEV, PARTNER, BUILD, SHOTS } = process.env;
const browser = await launch();

async function signedIn(token, path) {
  const page = await newTab(browser);
  await page.goto(FIRST + path);
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Sign out" }).waitFor();
  return page;
}

// Checks and photographs the page, wide and narrow, light and dark.
async function inspect(page, name) {
  for (const width of [360, 1280]) {
    for (const colorScheme of ["dark", "light"]) {
      await page.setViewportSize({ width, height: 800 });
      await page.emulateMedia({ colorScheme });
      assert.deepEqual([...(await overflowProblems(page)), ...(await accessibilityProblems(page)), ...page.problems], [], name);
      await page.screenshot({ path: `${SHOTS}/${name}-${width}-${colorScheme}.png`, fullPage: true });
    }
  }
}

const click = (page, role, name) => page.getByRole(role, { name, exact: true }).first().click();
const statusWith = async (headers) => (await fetch(`${SECOND}/nodes`, { headers })).status;

async function invitesAndRevokes(page) {
  await inspect(page, "tokens");
  await page.getByLabel("Name, for which").fill('no"rule');
  await page.getByLabel("Expires in").fill("12h");
  await click(page, "button", "Make the invitation");
  await page.getByText("There is no invitation").waitFor();
  assert.equal(await page.getByLabel("Name, for which").inputValue(), 'no"rule');
  assert.equal(await page.getByLabel("Expires in").inputValue(), "12h");
  await inspect(page, "refused");

  await page.getByLabel("Name, for which").fill("dev/invited");
  await page.keyboard.press("Enter");
  const invitation = await page.getByText(/bbb_\w+@/).textContent();
  const [token, server] = invitation.split("@");
  assert.equal(server, FIRST.replace("http", "grpc"));
  await inspect(page, "invitation");
  await signedIn(invitation, "/nodes");
  await page.reload();
  assert.equal(await page.getByText(/bbb_\w+@/).textContent(), invitation);
  await click(page, "link", "All tokens");
  const row = page.getByRole("row", { name: "dev/invited" });
  await row.first().waitFor();
  assert.equal(await row.count(), 1);

  await row.getByRole("button").click();
  await click(page, "link", "Cancel");
  await row.getByRole("button").click();
  await page.getByText("Revoke token:dev/invited?").waitFor();
  await inspect(page, "revoke");
  assert.equal(await statusWith({ "x-build-key": token }), 200);
  await Promise.all([page.waitForURL(`${FIRST}/tokens`), click(page, "button", "Revoke the token")]);
  assert.equal(await statusWith({ "x-build-key": token }), 401);
}

async function signsOut(page) {
  const cookie = (await page.context().cookies()).map(({ name, value }) => `${name}=${value}`).join("; ");
  assert.equal(await statusWith({ cookie }), 200);
  await click(page, "button", "Sign out");
  await page.getByRole("button", { name: "Sign in" }).waitFor();
  assert.equal(await statusWith({ cookie }), 401);
  await page.goBack();
  assert.equal(page.url(), `${FIRST}/tokens`);
  assert.doesNotMatch(await page.content(), /token:admin/);
}

async function auditPage(token) {
  const page = await signedIn(token, `/data?q=${encodeURIComponent("SELECT DISTINCT event FROM audit")}`);
  return [page, await page.getByRole("cell", { name: "signed_in" }).count()];
}

async function sharesALog(page) {
  await page.goto(`${FIRST}/i/${BUILD}`);
  await click(page, "link", "Share");
  const link = await page.getByText("?share=").textContent();
  await inspect(page, "share");
  const guest = await newTab(browser);
  await guest.goto(link);
  await guest.goto(`${FIRST}/i/${BUILD}/test?label=//:tells`);
  await guest.getByRole("row", { name: "test.log" }).getByRole("link", { name: "View" }).click();
  await guest.getByRole("group", { name: "Output" }).getByText("cannot connect with <redacted>").waitFor();
  await inspect(guest, "log");
}

const admin = await signedIn(ADMIN, "/tokens");
await invitesAndRevokes(admin);
await signsOut(admin);
const [[, ofAdmin], [, ofPartner], [developer, ofDeveloper]] = await Promise.all([ADMIN, PARTNER, DEV].map(auditPage));
assert.deepEqual([ofAdmin, ofPartner, ofDeveloper], [1, 0, 0]);
await developer.getByText("Only administrators may read the table audit").waitFor();
await inspect(developer, "audit");
await sharesALog(developer);
await browser.close();
