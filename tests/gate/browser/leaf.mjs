// A developer sets up a leaf, works offline and returns.
import { look } from "./looks.mjs";
import { ADMIN, setUp } from "./people.mjs";
import { api, ask, check, end, logIn, person, say, until, urls } from "./steps.mjs";

const [CLUSTER, LEAF] = [0, 1];
const DEV = { username: "dev", email: "dev@example.org", password: "staple staple staple" };
const [USE_SPACES, READ, EDIT, USE_TOKENS] = [7, 1001, 1002, 1003];
const TRIP = "/api/documents/plans/trip";
const SAMPLES = 20;
const json = async (...request) => (await api(...request)).json();
const found = [];

// Cookies ignore ports, so each server gets its own browser context.
const [office, laptop] = [await person(), await person()];
await setUp(office);
const { role_id } = await json(CLUSTER, "POST", "/api/roles", { name: "Developer", permissions: [USE_SPACES, READ, EDIT, USE_TOKENS] });
await api(CLUSTER, "POST", "/api/users", { ...DEV, roles: [role_id] });
await api(CLUSTER, "PUT", TRIP, { to: "Rome" });

console.log("step token");
await office.context().clearCookies();
await logIn(office, CLUSTER, DEV.email, DEV.password, "/api-tokens");
await office.getByRole("link", { name: "New Token" }).click();
await office.getByLabel("Name").fill("Leaf Test");
await office.getByLabel("Connect a leaf").check();
await office.getByRole("button", { name: "Create Token" }).click();
await office.locator("#token").click();
await office.getByText(/Copied\.|Selected/).waitFor();
const token = await office.locator("#token").textContent();
check((await api(CLUSTER, "GET", TRIP, undefined, token)).status === 403, "the token only connects a leaf");
await ask("leaf", token);
await until("the leaf is in sync", async () => (await json(LEAF, "GET", "/api/leaf")).synced);

console.log("step live");
await logIn(laptop, LEAF, DEV.email, DEV.password, "/templates");
await laptop.getByText("read-only on a leaf").waitFor();
const { template_id } = await json(CLUSTER, "POST", "/api/templates", { name: "php", platform: "container", job: "image: php\n", zones: ["leaf"] });
await laptop.getByRole("link", { name: "php", exact: true }).waitFor();
await look(laptop, "leaf-templates", found);
await laptop.goto(`${urls[LEAF]}/spaces/new?template=${template_id}`);
await laptop.getByLabel("Name", { exact: true }).fill("web");
await laptop.getByLabel("Start immediately").uncheck();
await laptop.getByRole("button", { name: "Create space" }).click();
await laptop.getByText("Space created").waitFor();
await laptop.goto(`${urls[LEAF]}/documents/global/plans/trip`);
const times = [];
for (let sample = 0; sample < SAMPLES; sample++) {
  const [to, began] = [`stop ${sample}.`, performance.now()];
  await api(CLUSTER, "PUT", TRIP, { to });
  await laptop.waitForFunction((to) => document.getElementById("document").textContent.includes(to), to);
  times.push(Math.round(performance.now() - began));
}
times.sort((one, other) => one - other);
say(`from a cluster write to the leaf's open page: median ${times[SAMPLES / 2]} ms, slowest of ${SAMPLES} ${times.at(-1)} ms`);

console.log("step offline");
await ask("kill", CLUSTER);
await laptop.getByText("Offline since").waitFor();
await laptop.getByRole("button", { name: "Log out" }).click();
await laptop.getByText("This is a leaf").waitFor();
await look(laptop, "leaf-login", found);
await ask("kill", LEAF);
await ask("restart", LEAF);
await logIn(laptop, LEAF, DEV.email, DEV.password, "/documents/global/plans/trip");
await laptop.getByRole("heading", { name: "Edit" }).click();
await laptop.getByLabel("JSON").fill('{"to": "Oslo"}');
await laptop.getByRole("button", { name: "Save" }).click();
await laptop.getByText("1 change is waiting").waitFor();
await look(laptop, "leaf-offline", found);
await laptop.getByRole("link", { name: "Details" }).click();
await laptop.getByRole("button", { name: "Retry now" }).click();
await ask("restart", CLUSTER);
await api(LEAF, "POST", "/api/leaf/retry");
await laptop.getByText("online, in sync").waitFor();
await laptop.getByText("Offline since").waitFor({ state: "detached" });
await office.goto(`${urls[CLUSTER]}/documents/global/plans/trip`);
await office.locator("#document").getByText("Oslo").waitFor();

console.log("step refused");
await api(CLUSTER, "PUT", `/api/roles/${role_id}`, { permissions: [USE_SPACES, READ, USE_TOKENS] });
await until("the leaf knows", async () => !(await json(LEAF, "GET", `/api/roles/${role_id}`)).permissions.includes(EDIT));
await api(LEAF, "PUT", TRIP, { to: "<b>Paris</b>" });
await laptop.getByText("The cluster refused 1 change").waitFor();
await laptop.getByText("<b>Paris</b>").waitFor();
await look(laptop, "leaf-refused", found);
await laptop.getByText("Dismiss", { exact: true }).click();
await laptop.getByRole("button", { name: "Dismiss change" }).click();
await laptop.getByText("No refused changes").waitFor();

console.log("step lists");
await office.goto(`${urls[CLUSTER]}/profile`);
await office.getByRole("region", { name: "My leaves" }).getByRole("rowheader", { name: "laptop" }).waitFor();
await look(office, "my-leaves", found);
await office.context().clearCookies();
await logIn(office, CLUSTER, ADMIN.name, ADMIN.password, "/cluster-info");
await office.getByRole("region", { name: "Leaves" }).getByText("(php, stopped)").waitFor();
await look(office, "cluster-leaves", found);
await office.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Leaves" }).click();
await office.getByText("Leaves of all servers").waitFor();
await look(office, "leaves", found);
await office.getByText("Disconnect", { exact: true }).click();
await office.getByRole("button", { name: "Disconnect leaf" }).click();
await office.getByText("Leaf disconnected").waitFor();
await laptop.getByText("This is a leaf").waitFor();
await laptop.getByText("This leaf is signed out").waitFor();
check(found.length === 0, `on pages:\n${found.join("\n")}`);
await end();
