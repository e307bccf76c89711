// Drafts and searches survive navigation.
import { ADMIN } from "./people.mjs";
import { api, check, logIn, person, urls } from "./steps.mjs";

const TEXT = '{"to": "Turin"}';

async function fill(page, key) {
  await page.getByLabel("Collection").fill("drafts");
  await page.getByLabel("Key").fill(key);
  await page.getByLabel("JSON").fill(TEXT);
}

async function logInAgain(page) {
  await page.getByLabel("Email or username").fill(ADMIN.name);
  await page.getByLabel("Password").fill(ADMIN.password);
  await page.getByRole("button", { name: "Log in" }).click();
}

export async function drafts() {
  const page = await person();
  const there = `${urls[0]}/documents/new`;
  await logIn(page, 0, ADMIN.name, ADMIN.password, "/documents/new");
  await page.waitForURL(there);

  // The session expires during typing, then the page reloads.
  await fill(page, "one");
  await page.context().clearCookies();
  await page.goto(there);
  await logInAgain(page);
  await page.waitForURL(there);
  await page.getByText("You have an unsaved draft").waitFor();
  await page.getByRole("button", { name: "Restore draft" }).click();
  check((await page.getByLabel("JSON").inputValue()) === TEXT, "a draft is what was typed");

  // The session expires before submission.
  await page.context().clearCookies();
  await page.getByRole("button", { name: "Create" }).click();
  await page.getByText("Your input is preserved").waitFor();
  await logInAgain(page);
  await page.getByText("You are logged in again").waitFor();
  check((await page.getByLabel("JSON").inputValue()) === TEXT, "what was typed comes through the login");
  check((await api(0, "GET", "/api/documents/drafts/one")).status === 404, "it was saved without being asked");
  await page.getByRole("button", { name: "Create" }).click();
  await page.getByText("Document saved").waitFor();
  await page.goto(there);
  check((await page.getByText("You have an unsaved draft").count()) === 0, "what was saved is offered as a draft");

  // A restored draft keeps its base, so it conflicts with a later write.
  const document = `${urls[0]}/documents/global/drafts/one`;
  await page.goto(document);
  await page.locator("summary", { hasText: "Edit" }).click();
  await page.getByLabel("JSON").fill('{"to": "mine"}');
  await api(0, "PUT", "/api/documents/drafts/one", { to: "theirs" });
  await page.goto(document);
  await page.getByRole("button", { name: "Restore draft" }).click();
  await page.getByRole("button", { name: "Save" }).click();
  const theirs = page.locator(".side-by", { hasText: "theirs" });
  await theirs.getByRole("button").click();
  await theirs.waitFor({ state: "detached" });

  // The history has what the first draft said.
  await page.getByRole("group", { name: "History" }).getByRole("button", { name: "Restore" }).last().click();
  await page.getByText("Version restored").waitFor();
  const restored = await (await api(0, "GET", "/api/documents/drafts/one")).text();
  check(restored === JSON.stringify(JSON.parse(TEXT)), `the restored version is ${restored}`);

  // Secrets are not kept.
  await page.goto(`${urls[0]}/variables/new`);
  await page.getByLabel("Name").fill("token");
  await page.getByLabel("Value", { exact: true }).fill("s3cret");
  await page.goto(there);
  const kept = await page.evaluate(() => JSON.stringify(localStorage));
  check(kept.includes("token") && !kept.includes("s3cret"), `the browser keeps ${kept}`);
  await page.context().close();
}

export async function searches(page) {
  await page.goto(`${urls[0]}/users`);
  await page.getByRole("searchbox").fill("bo");
  await page.waitForURL(/text=bo/);
  await page.getByRole("link", { name: "bob" }).click();
  await page.getByLabel("Username", { exact: true }).waitFor();
  await page.goBack();
  await page.getByRole("link", { name: "bob" }).waitFor();
  check((await page.getByRole("searchbox").inputValue()) === "bo", "the search is gone on the way back");
  check((await page.locator("#list").getByRole("link", { name: ADMIN.name, exact: true }).count()) === 0, "the list is another on the way back");
}
