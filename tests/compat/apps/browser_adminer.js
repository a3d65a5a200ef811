// Logs in to Adminer with Chromium, and prints where that ends.
// Arguments: the browser's path, the URL, and the address that its host leads to.
const { chromium } = require("playwright-core");

const [executablePath, url, address] = process.argv.slice(2);

async function main() {
  const rules = `--host-resolver-rules=MAP ${new URL(url).host} ${address}, MAP * ~NOTFOUND`;
  const args = [rules, "--disable-gpu", "--disable-quic", "--no-proxy-server"];
  const browser = await chromium.launch({ executablePath, args });
  try {
    const page = await browser.newPage({ ignoreHTTPSErrors: true });
    page.setDefaultTimeout(90_000);
    await page.goto(`${url}?sqlite=`);
    await page.fill("[type=password]", "secret");
    await page.click("[value=Login]");
    await page.waitForURL(/username=/);
    const loggedIn = (await page.locator("#logout").count()) === 1;
    console.log(JSON.stringify({ url: page.url(), loggedIn }));
  } finally {
    await browser.close();
  }
}

main();
