// Creation, validation and replication of templates and variables.
import { ADMIN } from "./people.mjs";
import { api, check, logIn, person, until, urls, violations } from "./steps.mjs";

const EVE = { name: "eve", password: "orange orange orange" };
// biome-ignore lint/suspicious/noTemplateCurlyInString: a placeholder of a knot template
const JOB = "image: ${{ .var.registry }}/php:8\nports:\n  - web\n";

/** A new template appears in another server's open list. */
export async function templates(page, shoot) {
  const other = await person();
  await logIn(other, 2, ADMIN.name, ADMIN.password, "/templates");
  await other.getByRole("link", { name: "alpine-example" }).waitFor();
  await other.evaluate(() => { globalThis.isTheSamePage = true; });

  await page.goto(`${urls[0]}/variables/new`);
  await page.getByLabel("Name").fill("registry");
  await page.getByLabel("Value", { exact: true }).fill("registry.example");
  await page.getByLabel("Protected").check();
  await page.getByRole("button", { name: "Create variable" }).click();
  await page.getByRole("link", { name: "registry", exact: true }).click();
  await page.getByText("Leave blank to keep it").waitFor();
  check((await page.getByLabel("Value", { exact: true }).inputValue()) === "", "a protected value is not shown");

  await page.goto(`${urls[0]}/templates`);
  await page.getByRole("link", { name: "New template" }).click();
  await page.getByLabel("Name", { exact: true }).fill("php");
  await page.getByLabel("Zones").fill("!gb");
  await page.locator("#zones-meant li", { hasText: "gb" }).getByText("not allowed").waitFor();
  await page.locator("#zones-meant li", { hasText: "au" }).getByText("allowed, current zone").waitFor();
  await page.getByLabel("Job (YAML)").fill(JOB);
  check((await page.locator(".gutter").first().textContent()).endsWith("3\n4"), "lines are numbered");
  await page.getByLabel("Job (YAML)").press("Tab");
  check((await page.evaluate(() => document.activeElement.id)) === "volumes", "Tab leaves the field");

  await page.getByRole("button", { name: "Validate" }).click();
  await page.locator("#n-job").getByText("Line 3, ports[0]: is not a valid port.").waitFor();
  await shoot("template-wrong");
  await page.getByLabel("Job (YAML)").fill(JOB.replace("- web", "- 8080:80"));
  await page.getByRole("button", { name: "Validate" }).click();
  await page.getByText("The template is valid").waitFor();
  check((await page.locator("#n-job p").count()) === 0, "what was mended is complained of no more");
  await page.getByRole("button", { name: "Preview" }).click();
  await page.getByText("hidden/php:8", { exact: true }).waitFor();
  await shoot("template-preview");
  const rows = page.locator("#rows-ports .row-of");
  await page.getByLabel("Name of port 1").fill("Web");
  await page.getByLabel("Number of port 1").fill("80");
  await page.locator("section", { has: page.locator("#rows-ports") }).getByRole("button", { name: "Add a row" }).click();
  await rows.nth(1).waitFor();
  check((await page.getByLabel("Name of port 1").inputValue()) === "Web", "rows keep what is in them");
  await page.getByRole("button", { name: "Create template" }).first().click();
  await page.getByText("Template created").waitFor();

  await other.getByRole("link", { name: "php", exact: true }).waitFor();
  check(await other.evaluate(() => globalThis.isTheSamePage), "the page was loaded again");
  await other.context().close();
}

/** Ordinary users get a read-only view of their allowed templates. */
export async function readers() {
  const { role_id } = await (await api(2, "POST", "/api/roles", { name: "Developer", permissions: [7] })).json();
  await api(2, "POST", "/api/users", { username: EVE.name, password: EVE.password, roles: [role_id] });
  const page = await person();
  await logIn(page, 2, EVE.name, EVE.password, "/templates");
  check((await page.getByRole("link", { name: "New template" }).count()) === 0, "who reads makes none");
  await page.getByRole("link", { name: "php", exact: true }).click();
  await page.getByText("registry }}/php:8").waitFor();
  check((await page.locator("textarea").count()) === 0, "who reads has no editor");
  const found = await violations(page);
  check(found.length === 0, `on a template that is read:\n${found.join("\n")}`);
  const there = `${urls[1]}/templates`;
  await until("the session is known", async () => {
    await page.goto(there);
    return page.url() === there;
  });
  await page.getByRole("link", { name: "alpine-example" }).waitFor();
  check((await page.getByRole("link", { name: "php", exact: true }).count()) === 0, "a template is offered in a zone that it excludes");
  await page.context().close();
}

/** Concurrent edits merge by field. A conflict prompts the second user. */
export async function disputes(page, shoot) {
  await page.goto(`${urls[0]}/templates`);
  await page.getByRole("link", { name: "php", exact: true }).click();
  const path = `/api${new URL(page.url()).pathname}`;
  await page.getByLabel("Description", { exact: true }).fill("mine");
  await api(0, "PUT", path, { description: "theirs", compute_units: 3 });
  await page.getByText("The template has changed since you opened it").waitFor();
  check((await page.getByLabel("Description", { exact: true }).inputValue()) === "mine", "what was typed stays");
  await page.getByRole("button", { name: "Save" }).first().click();
  await page.getByRole("alert").getByText("Somebody else has changed description").waitFor();
  await page.locator("#n-description").getByText("theirs", { exact: true }).waitFor();
  await shoot("template-disputed");

  // Restoring a conflicting draft prompts again.
  await page.goto(page.url());
  await page.getByRole("button", { name: "Restore draft" }).click();
  await page.getByRole("button", { name: "Save" }).first().click();
  await page.getByLabel("Keep yours").check();
  await page.getByRole("button", { name: "Save" }).first().click();
  await page.getByText("Template updated").waitFor();
  const said = await until("the template is changed", async () => (await api(0, "GET", path)).json());
  check(said.description === "mine" && said.compute_units === 3, `both are kept: ${JSON.stringify(said)}`);
}

/** Evicts and readmits a server. */
export async function eviction(page, shoot) {
  const { data } = await (await api(0, "GET", "/api/cluster")).json();
  const { id } = data.find(({ name }) => name === "n2");
  await page.goto(`${urls[0]}/cluster-info/${id}`);
  await page.getByLabel("to confirm eviction").fill("n1");
  await page.getByRole("button", { name: "Evict" }).click();
  await page.getByRole("alert").getByText("name does not match").waitFor();
  await page.getByLabel("to confirm eviction").fill("n2");
  await page.getByLabel("Reason").fill("stolen");
  await page.getByRole("button", { name: "Evict" }).click();
  await page.getByText("Server evicted").waitFor();
  await page.locator('tr[data-server="n2"] .evicted').waitFor();
  await page.getByRole("cell", { name: "stolen" }).waitFor();
  await shoot("evicted");
  await page.getByRole("link", { name: "Readmit n2" }).click();
  await page.getByLabel("to confirm readmission").fill("n2");
  await page.getByRole("button", { name: "Readmit" }).click();
  await page.getByText("Server readmitted").waitFor();
  await page.locator('tr[data-server="n2"] .evicted').waitFor({ state: "detached" });
}
