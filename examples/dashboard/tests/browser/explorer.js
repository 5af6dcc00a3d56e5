// Follows each link of the dashboard, and presses each button; answers No when it is asked.
const assert = require('node:assert/strict');
const { button } = require('./browser.js');

// Pages that differ only in the job, the host, the user's app or the part of the platform are one kind.
function kind(url) {
  const path = url.pathname.replace(/shop-\w+/, 'shop').replace(/^\/apps\/(?!shop)[^/]+/, '/apps/PART').replace(/^\/hosts\/.+/, '/hosts/HOST');
  return `${path}?${[...url.searchParams.keys()]}`;
}

async function press(page, target) {
  const { asks, method, isValid } = await target.evaluate((it) => ({
    asks: 'ask' in it.dataset,
    method: it.form?.method,
    isValid: it.form?.checkValidity(),
  }));
  assert.ok(asks || !(await target.getAttribute('class'))?.includes('danger'), 'a dangerous button asks first');
  const answered = isValid && !asks && page.waitForResponse((it) => it.request().method() === method.toUpperCase() && (method === 'post' || it.request().isNavigationRequest()));
  const loaded = isValid && method === 'get' && page.waitForEvent('load');
  await target.click();
  if (asks) await button(page, 'No').click();
  await Promise.all([answered, loaded]);
}

// Returns the kinds of pages that it found, and the names of the buttons that it pressed.
async function explore(page) {
  const waiting = [new URL('/', process.env.DASHBOARD)];
  const pages = new Set(waiting.map(kind));
  const pressed = new Set();
  for (const url of waiting) {
    await page.goto(url.href);
    for (const href of await page.locator('a').evaluateAll((links) => links.map((link) => link.href))) {
      const link = new URL(href);
      if (link.origin !== url.origin || pages.has(kind(link))) continue;
      pages.add(kind(link));
      waiting.push(link);
    }
    await page.locator('details').evaluateAll((all) => all.forEach((it) => it.querySelector('summary').click()));
    const names = await page.locator('main button').evaluateAll((all) => all.map((it) => it.textContent));
    for (const name of new Set(names)) {
      // Scaling a part of the platform to the count that it has proves nothing more.
      if (kind(url).includes('PART') && pressed.has(name)) continue;
      await press(page, page.locator('main button').getByText(name, { exact: true }).first());
      pressed.add(name);
    }
  }
  return { pages, pressed };
}

module.exports = { explore };
