// A developer's first minutes, on a server that does not host the space: dashboard, terminal, log, web port and access.
import { camera, look } from "./looks.mjs";
import { setUp } from "./people.mjs";
import { api, ask, check, end, logIn, person, until, urls } from "./steps.mjs";

const [ENTRY, HOST] = [0, 2];
const PASSWORD = "correct horse battery";
const CONTAINER_MS = 120_000;
const MARKUP = "<img src=x id=injected>";
// An API that allows every origin, and greets on a WebSocket.
const API = String.raw`
while read -r name value && [ -n "$value" ]; do
  value=$(echo "$value" | tr -d '\r')
  case $name in origin:) origin=$value ;; sec-websocket-key:) key=$value ;; esac
done
if [ -n "$key" ]; then
  accept=$(printf %s "$key"258EAFA5-E914-47DA-95CA-C5AB0DC85B11 | sha1sum | cut -c -40 | xxd -r -p | base64)
  printf 'HTTP/1.1 101 Yes\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: %s\r\n\r\n\201\002hi' "$accept"
  exec cat
fi
printf 'HTTP/1.1 200 OK\r\naccess-control-allow-origin: %s\r\naccess-control-allow-credentials: true\r\n' "$origin"
printf 'connection: close\r\ncontent-length: 2\r\n\r\nok'
`;
const json = async (...request) => (await api(...request)).json();
const found = [];

const admin = await person();
await setUp(admin);
await admin.context().close();
const { roles } = await json(ENTRY, "GET", "/api/roles");
const developer = roles.find(({ name }) => name === "Developer").role_id;
for (const username of ["bob", "cyd"]) await api(ENTRY, "POST", "/api/users", { username, password: PASSWORD, roles: [developer], zone: "us" });
const [example] = (await json(ENTRY, "GET", "/api/templates")).templates;
const changeTemplate = async (change) => {
  const path = `/api/templates/${example.template_id}`;
  check((await api(ENTRY, "PUT", path, change)).ok, "the template is changed");
  await until("the host has the template", async () => (await json(HOST, "GET", path)).job === change.job);
};
// Test machines may have no container network.
const job = `${example.job}network: none\n`;
await changeTemplate({ job, max_uptime: 3, max_uptime_unit: "hour", ports: [{ name: "Site", port: 80, protocol: "http" }] });

const page = await person({ permissions: ["clipboard-read", "clipboard-write"] });
page.context().setDefaultTimeout(CONTAINER_MS);
const row = page.locator('[data-space="web"]');
const shows = (on, text) => on.locator(".xterm-rows").getByText(text).first().waitFor();
const type = async (on, line) => {
  await on.locator(".xterm-helper-textarea").focus();
  await on.keyboard.type(`${line}\n`);
};

console.log("step dashboard");
await logIn(page, ENTRY, "bob", PASSWORD, "/spaces");
await page.getByText("us: available").waitFor();
await page.goto(`${urls[ENTRY]}/`);
await page.getByRole("link", { name: "New space" }).click();
await page.getByRole("link", { name: "alpine-example" }).click();
await page.getByLabel("Name", { exact: true }).fill("web");
await page.getByRole("button", { name: "Create space" }).click();
await page.locator("#state", { hasText: "running" }).waitFor();
await page.getByText("The space is starting").waitFor({ state: "detached" });
const spaceUrl = page.url().split("?")[0];
await page.locator("#auto-stop").getByText(/in [23] h/).waitFor();
await page.getByRole("button", { name: "Run an hour longer" }).click();
await page.getByText("Stop postponed.").waitFor();
await page.goto(`${urls[ENTRY]}/`);
await row.getByRole("link", { name: "Site (80) of web" }).waitFor();
await look(page, "dashboard-developer", found);
await row.getByRole("link", { name: "Terminal of web" }).click();

console.log("step terminal");
await page.getByText("Connected.", { exact: true }).waitFor();
await type(page, "echo $(hostname)-$((6 * 7)); printf '\\033[38;2;1;200;3m%s\\033[0m\\n' gr''een");
await shows(page, "web-42");
const green = page.locator(".xterm-rows").getByText("green", { exact: true });
await until("colours work under the policy", async () => (await green.evaluate((span) => getComputedStyle(span).color)) === "rgb(1, 200, 3)");
await type(page, `echo '${MARKUP}' | tee /proc/1/fd/1 | sed s/^/out:/`);
await shows(page, `out:${MARKUP}`);
check((await page.locator("#injected").count()) === 0, "output is text in the terminal");
await look(page, "terminal", found);

console.log("step resume");
await type(page, "kept=7; echo '<h1>My site</h1>' > /tmp/index.html; httpd -h /tmp; echo serv''ing");
await shows(page, "serving");
await page.reload();
await shows(page, "serving");
await type(page, "echo kept-$kept");
await shows(page, "kept-7");

console.log("step resize");
const rows = () => page.locator(".xterm-rows > div").count();
await until("the terminal is tall", async () => (await rows()) > 30);
await page.setViewportSize({ width: 1000, height: 600 });
const fewer = await until("the terminal shrinks", async () => ((count) => count < 30 && count)(await rows()));
await type(page, `until stty size | grep -q '^${fewer} '; do sleep 0.1; done; clear; echo re''sized`);
await shows(page, "resized");

console.log("step clipboard");
await page.locator(".xterm-rows > div").first().getByText("resized").waitFor();
await until("the word is copied", async () => {
  await page.locator(".xterm-screen").dblclick({ position: { x: 12, y: 6 } });
  await page.keyboard.press("Control+Shift+C");
  return (await page.evaluate(() => navigator.clipboard.readText())).trim() === "resized";
});
await page.evaluate(() => navigator.clipboard.writeText("echo pasted-é-$((1 + 1))"));
await page.keyboard.press("Control+Shift+V");
await shows(page, "1 + 1");
await page.keyboard.press("Enter");
await shows(page, "pasted-é-2");
await type(page, "exit 3");
await page.getByText("The shell has ended with exit code 3.").waitFor();
await page.getByRole("button", { name: "New shell" }).click();
await page.getByText("Connected.", { exact: true }).waitFor();

console.log("step log");
const details = await page.context().newPage();
await details.goto(spaceUrl);
await details.getByRole("button", { name: "Follow log" }).click();
await details.locator("#space-log pre").getByText(MARKUP).waitFor();
await page.bringToFront();
await type(page, "printf '\\033[31mla%s\\033[0m!\\n' ter > /proc/1/fd/1");
await details.bringToFront();
await details.locator("#space-log pre").getByText("later!").waitFor();
check((await details.locator("#injected").count()) === 0, "output is text in the log");
check((await details.locator("main h2").first().textContent()) === "Ways in", "the page leads with the ways in");
await details.locator("#ways").getByText("ssh web.knot").waitFor();
await look(details, "space-running", found);

console.log("step web port");
const link = details.getByRole("link", { name: "Site (80)" });
const [site] = await Promise.all([page.context().waitForEvent("page"), link.click()]);
await site.getByRole("heading", { name: "My site" }).waitFor();
check(new URL(site.url()).port === new URL(urls[ENTRY]).port, "the entry server serves the port");
check((await site.evaluate(() => document.cookie)) === "", "the application sees no cookie");

console.log("step sibling");
await page.bringToFront();
await page.evaluate((text) => navigator.clipboard.writeText(text), `echo ${btoa(API)} > /tmp/api64`);
await page.locator(".xterm-helper-textarea").focus();
await page.keyboard.press("Control+Shift+V");
await shows(page, "api64");
await page.keyboard.press("Enter");
await type(page, `base64 -d /tmp/api64 > /tmp/api; nc -ll -p 8000 -e sh /tmp/api & echo liste''ning`);
await shows(page, "listening");
await details.bringToFront();
await details.getByLabel("Another port").fill("8000");
await details.getByRole("button", { name: "Open port" }).click();
const apiUrl = await details.getByRole("link", { name: "Port 8000" }).getAttribute("href");
const callApi = (url) => {
  const options = { method: "PUT", credentials: "include", headers: { "content-type": "application/json" } };
  const fetched = fetch(url, options).then((response) => response.text(), () => "refused");
  const socket = new WebSocket(url.replace("http", "ws"));
  const received = new Promise((resolve) => {
    socket.onmessage = ({ data }) => resolve(data);
    socket.onerror = () => resolve("refused");
  });
  return Promise.all([fetched, received]).then((answers) => answers.join());
};
const answers = await site.evaluate(callApi, apiUrl);
check(answers === "ok,hi", `a page calls a port that the browser has never visited: ${answers}`);

const guest = await person();
guest.context().setDefaultTimeout(CONTAINER_MS);
await guest.goto(site.url());
await guest.getByLabel("Email or username").fill("cyd");
await guest.getByLabel("Password").fill(PASSWORD);
await guest.getByRole("button", { name: "Log in" }).click();
await guest.getByText("You may not open this web port").waitFor();
await details.getByLabel("Site (80)").selectOption("users");
await details.getByRole("button", { name: "Apply to port 80" }).click();
await details.getByText("Sharing updated").waitFor();
check((await site.evaluate(callApi, apiUrl)) === "refused,refused", "a wider port does not call a private one");
const siteUrl = site.url();
await site.close();
await guest.reload();
await guest.getByRole("heading", { name: "My site" }).waitFor();

console.log("step access");
await details.getByLabel("Username or email").first().fill("cyd");
await details.getByRole("button", { name: "Share", exact: true }).click();
await details.getByRole("button", { name: "Stop sharing with cyd" }).waitFor();
await guest.goto(`${urls[ENTRY]}/`);
await guest.getByRole("button", { name: "Stop web" }).waitFor();
check((await guest.getByRole("link", { name: "Terminal of web" }).count()) === 0, "sharing lets nobody in");
check((await guest.goto(`${spaceUrl}/terminal`)).status() === 403, "a guest has no terminal");
await guest.goto(`${urls[ENTRY]}/`);
await details.getByRole("button", { name: "Let them in" }).click();
await guest.getByRole("link", { name: "Terminal of web" }).click();
await guest.getByText("Connected.", { exact: true }).waitFor();
await details.getByRole("button", { name: "Keep them out" }).click();
await guest.getByText("Disconnected.").waitFor();
await guest.context().close();

console.log("step failure");
await changeTemplate({ job: job.replace("[sleep, infinity]", `[sh, -c, "echo '${MARKUP}'; exit 3"]`) });
await details.getByRole("button", { name: "Restart" }).click();
await details.locator("#state", { hasText: "failed" }).waitFor();
await details.locator("#last-lines").getByText(MARKUP).waitFor();
check((await details.locator("#injected").count()) === 0, "the last lines are text");
await details.goto(apiUrl);
await details.getByRole("button", { name: "Start", exact: true }).waitFor();
check(details.url() === spaceUrl, "the address of a space that does not run leads to its page");
await look(details, "space-failed", found);
await details.getByRole("button", { name: "Close port 8000" }).click();
await details.getByText("Web port closed.").waitFor();
await changeTemplate({ job });
await details.goto(`${urls[ENTRY]}/`);
await details.getByRole("button", { name: "Start web" }).click();
await details.locator('[data-space="web"]').getByText("running").waitFor();
check(details.url() === `${urls[ENTRY]}/`, "a start returns to the dashboard");
await details.close();

console.log("step kill");
await page.reload();
await page.getByText("Connected.", { exact: true }).waitFor();
await ask("kill", HOST);
await page.getByText("Disconnected.").waitFor();
await camera(page)("terminal-ended");
await until("the address of an unreachable space leads to its page", async () => {
  await page.goto(siteUrl);
  return page.url() === spaceUrl;
});

check(found.length === 0, `on pages:\n${found.join("\n")}`);
await end();
