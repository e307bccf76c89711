// The collection page, and the grants on the role and token pages.
import { readFileSync } from "node:fs";
import { look } from "./looks.mjs";
import { api, check, end, logIn, person, until, urls } from "./steps.mjs";

const PASSWORD = "correct horse battery";
const MARKUP = '<img src=x onerror="window.hit=1">';
const TODOS = `${urls[0]}/documents/global/todos`;
const found = [];

const create = async (kind, body) => (await (await api(0, "POST", `/api/${kind}s`, body)).json())[`${kind}_id`];
const put = (key, value) => api(0, "PUT", `/api/documents/todos/${key}`, value);
const showsKeys = (page, keys) =>
  until(`the rows are ${keys}`, async () => (await page.locator("tbody th a").allTextContents()).join() === keys);

async function download(page, format) {
  const [file] = await Promise.all([page.waitForEvent("download"), page.getByRole("link", { name: format }).click()]);
  return { name: file.suggestedFilename(), text: readFileSync(await file.path(), "utf8") };
}

await create("user", { username: "ann", password: PASSWORD, roles: ["0".repeat(32)] });
await put("a1", { title: "Buy milk", done: false, "due date": "2027-01-04", tags: ["home"] });
await put("a2", { title: "=1+1", done: false, "due date": "2027-02-01" });
await put("b1", { title: MARKUP, done: true, [MARKUP]: 1 });
const page = await person();
await logIn(page, 0, "ann", PASSWORD, "/documents/global/todos");

console.log("step columns");
await showsKeys(page, "a1,a2,b1");
const heads = await page.getByRole("columnheader").allTextContents();
check(heads.join() === `Key,${MARKUP},done,due date,tags,title,Last modified,Changes`, `the columns are ${heads}`);
await page.getByRole("cell", { name: MARKUP }).waitFor();
check((await page.locator("main img").count()) === 0, "a value became markup");
await look(page, "collection-values", found);
const menu = page.getByRole("navigation", { name: "Main" });
check((await menu.getByRole("link").count()) === 14, "the menu has lost a link");
const data = await menu.getByRole("list", { name: "Data" }).getByRole("link").allTextContents();
check(data.join() === "Documents,Conflicts,API", `the group Data has ${data}`);

console.log("step sort and filter");
await page.getByRole("link", { name: "due date" }).click();
await page.locator('th[aria-sort="ascending"]', { hasText: "due date" }).waitFor();
await page.getByRole("link", { name: "due date" }).click();
await showsKeys(page, "a2,a1,b1");
await page.getByLabel("Condition", { exact: true }).fill("done.eqq.false");
await page.getByRole("button", { name: "Filter" }).click();
await page.getByRole("alert").getByText("is not an operator").waitFor();
await page.getByLabel("Condition 1").fill("done.eq.false");
await page.keyboard.press("Enter");
await showsKeys(page, "a2,a1");
await put("b2", { title: "Call Ann", done: false, "due date": "2027-03-01" });
await showsKeys(page, "b2,a2,a1");
await page.getByLabel("Key prefix").fill("a");
await showsKeys(page, "a2,a1");
await put("a3", { title: "Pay rent", done: false });
await showsKeys(page, "a2,a1,a3");
await look(page, "collection-filtered", found);

console.log("step export");
const csv = await download(page, "CSV");
check(csv.name === "todos.csv" && csv.text.includes(`"'=1+1"`) && !csv.text.includes("b2"), `the CSV is ${csv.text}`);
const lines = (await download(page, "JSON Lines")).text.trim().split("\n").map((line) => JSON.parse(line));
check(lines.map(({ value }) => value.title).join() === "Buy milk,=1+1,Pay rent", `the lines are ${JSON.stringify(lines)}`);

console.log("step role");
await page.goto(`${urls[0]}/roles/new`);
await page.getByLabel("Name").fill("Team");
await page.getByLabel("Collection of grant 1").fill("todos");
await page.getByLabel("Key prefix of grant 1").fill("a*");
await page.getByLabel("Access of grant 1").selectOption("write");
await page.getByRole("button", { name: "Create role" }).click();
await page.getByRole("alert").getByText("not a pattern").waitFor();
await page.getByLabel("Key prefix of grant 1").fill("a");
await page.getByRole("button", { name: "Create role" }).click();
await page.getByRole("cell", { name: "write:todos/a" }).waitFor();
await page.getByRole("link", { name: "Team" }).click();
await page.waitForURL(/roles\/\w{32}/);
const role = page.url().split("/").at(-1);
await look(page, "role-grants", found);
await create("user", { username: "bob", password: PASSWORD, roles: [role] });
const bob = await person();
await logIn(bob, 0, "bob", PASSWORD);
await bob.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Documents" }).click();
await bob.getByRole("link", { name: "todos" }).click();
await showsKeys(bob, "a1,a2,a3");

// The open form must keep a grant that is added meanwhile.
const grant = (prefix, access) => ({ collection: "todos", prefix, access });
await api(0, "PUT", `/api/roles/${role}`, { grants: [grant("a", "write"), grant("b1", "read")] });
await showsKeys(bob, "a1,a2,a3,b1");
await page.getByLabel("Access of grant 1").selectOption("remove");
await page.getByLabel("Collection of grant 2").fill("todos");
await page.getByLabel("Key prefix of grant 2").fill("b2");
await page.getByRole("button", { name: "Save" }).click();
await showsKeys(bob, "b1,b2");
await api(0, "PUT", `/api/roles/${role}`, { grants: [] });
await bob.getByText("Permission denied").first().waitFor();

console.log("step token");
await page.goto(`${urls[0]}/api-tokens/new`);
await page.getByLabel("Name").fill("Reports");
await page.getByLabel("Collection of grant 1").fill("todos");
await page.getByLabel("Key prefix of grant 1").fill("b");
await page.getByRole("button", { name: "Create Token" }).click();
const secret = await page.locator("#token").textContent();
await page.getByRole("cell", { name: "read:todos/b" }).waitFor();
const listed = await (await api(0, "GET", "/api/documents/todos", undefined, secret)).json();
check(listed.data.map(({ key }) => key).join() === "b1,b2", `the token lists ${JSON.stringify(listed)}`);

await page.goto(TODOS);
check((await page.evaluate(() => window.hit)) === undefined, "a value ran as a script");
check(found.length === 0, found.join("\n"));
await end();
