// Keeps a page up to date, and sends its forms without leaving it. The server renders everything; this only moves it into place.
'use strict';

const main = document.querySelector('main');
const parse = (html) => new DOMParser().parseFromString(html, 'text/html');

// Makes `old` look like `fresh` by the smallest changes, so that focus, selection, typed text and open details stay.
// Elements with `data-own` belong to scripts, and are left alone.
function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === 'open' || name === 'aria-busy' || old.getAttribute(name) === value) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  const follows = old.matches('.console') && old.scrollHeight - old.scrollTop - old.clientHeight < 8;
  // Each new child takes over the first old one of its kind: of the same tag, id and action. An option keeps its value.
  const kind = (node) => [node.nodeName, node.getAttribute?.('id'), node.getAttribute?.('action'), node.nodeName === 'OPTION' && node.value].join();
  const isShared = (node) => !node.hasAttribute?.('data-own');
  const spare = Map.groupBy([...old.childNodes].filter(isShared), kind);
  const pairs = [...fresh.childNodes].filter(isShared).map((node) => [spare.get(kind(node))?.shift(), node]);
  for (const node of [...spare.values()].flat()) node.remove();
  let previous = null;
  for (const [known, node] of pairs) {
    if (known) morph(known, node);
    const child = known ?? node;
    const isInPlace = known && (!previous || previous.compareDocumentPosition(known) & Node.DOCUMENT_POSITION_FOLLOWING);
    if (!isInPlace && previous) previous.after(child);
    else if (!isInPlace) old.prepend(child);
    previous = child;
  }
  if (follows) old.scrollTop = old.scrollHeight;
}

let timer, newest;
async function refresh() {
  const seconds = Number(main.dataset.every ?? 0);
  if (!seconds) return;
  clearTimeout(timer);
  const mine = (newest = {});
  const stale = document.getElementById('stale');
  const warn = (why) => {
    const text = `This page is out of date: ${why}`;
    if (stale.textContent !== text) stale.textContent = text;
    stale.hidden = false;
  };
  // A host that died answers nothing, and the page must not go on showing it as well.
  const late = setTimeout(warn, 5000, 'the dashboard is slow to answer');
  try {
    if (document.hidden) return;
    const answer = await fetch(location.href, { signal: AbortSignal.timeout(15_000) });
    if (answer.redirected) return location.assign(answer.url);
    // The page that failed has its own header and scripts, so it is loaded whole.
    if ('failed' in main.dataset && answer.status < 500) return location.reload();
    const page = parse(await answer.text());
    // An answer that was overtaken would turn the page back.
    if (mine !== newest) return;
    if (!answer.ok) throw new Error(page.getElementById('why')?.textContent ?? `status ${answer.status}`);
    const hadFocus = main.contains(document.activeElement);
    morph(main, page.querySelector('main'));
    if (hadFocus && document.activeElement === document.body) main.focus({ preventScroll: true });
    stale.hidden = true;
    document.dispatchEvent(new Event('refreshed'));
  } catch (error) {
    warn(error.message);
  } finally {
    clearTimeout(late);
    if (mine === newest) timer = setTimeout(refresh, seconds * 1000);
  }
}
timer = setTimeout(refresh, main.dataset.every * 1000);
document.addEventListener('visibilitychange', refresh);

function ask(question) {
  const dialog = document.getElementById('question');
  // One answer must not count for two questions.
  if (dialog.open) {
    tell('An action was not carried out, because another question was open. Answer that, and repeat it.');
    return Promise.resolve(false);
  }
  document.getElementById('question-text').textContent = question;
  dialog.returnValue = '';
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener('close', () => resolve(dialog.returnValue === 'yes'), { once: true }));
}

// A long text tells of a surprise, and stays until the next click elsewhere. It may hold a command to copy.
let fading;
function tell(text) {
  const done = document.getElementById('done');
  done.textContent = text;
  done.hidden = false;
  clearTimeout(fading);
  const hide = () => (done.hidden = true);
  document.onclick = text.length < 80 ? null : ({ target }) => { if (target !== done) hide(); };
  done.style.pointerEvents = text.length < 80 ? '' : 'auto';
  if (text.length < 80) fading = setTimeout(hide, 8000);
}

function showIn(form, kind, text) {
  const answer = Object.assign(document.createElement('p'), { className: kind, textContent: text, role: 'alert' });
  answer.dataset.own = '';
  form.append(answer);
  return answer;
}

// A secret goes after 30 seconds, and when the tab is hidden.
function showBriefly(form, secret) {
  if (document.hidden) return;
  const shown = showIn(form, 'shown', secret);
  setTimeout(() => shown.remove(), 30_000);
  document.addEventListener('visibilitychange', () => shown.remove(), { once: true });
}

// A sign-out closes the logs and terminals of the other tabs, too. A pasted key stays valid, so the server does not end them.
const signOuts = new BroadcastChannel('sign-out');
signOuts.onmessage = () => location.assign('/sign-in');

document.addEventListener('submit', async (event) => {
  const form = event.target;
  if (form.getAttribute('method') !== 'post') return;
  event.preventDefault();
  if (form.ariaBusy) return;
  // Read before the question: the page may change while it is open.
  const url = form.getAttribute('action');
  const body = new URLSearchParams(new FormData(form, event.submitter));
  const question = event.submitter?.dataset.ask ?? (Number(body.get('count') ?? 1) === 0 && form.dataset.askZero);
  if (question && !(await ask(question))) return;
  form.querySelector('[data-own]')?.remove();
  form.ariaBusy = 'true';
  try {
    let answer = await fetch(url, { method: 'POST', body });
    if (answer.headers.has('flynn-question')) {
      if (!(await ask(await answer.text()))) return;
      body.set('sure', answer.headers.get('flynn-question'));
      answer = await fetch(url, { method: 'POST', body });
    }
    if (answer.redirected && url === '/sign-out') signOuts.postMessage('');
    if (answer.redirected) return location.assign(answer.url);
    const text = await answer.text();
    if (!answer.ok) return showIn(form, 'error', text || `status ${answer.status}`);
    if (form.dataset.shows === 'briefly') showBriefly(form, text);
    else if ('shows' in form.dataset) showIn(form, 'shown', text);
    else tell(text);
    await refresh();
    // Unless somebody has gone on typing.
    const isAsSent = [...new FormData(form)].every(([name, value]) => body.get(name) === value);
    if (isAsSent) form.reset();
  } catch (error) {
    showIn(form, 'error', `The dashboard did not answer (${error.message}). The change may or may not have happened.`);
  } finally {
    form.ariaBusy = null;
  }
});

for (const output of document.querySelectorAll('.console')) output.scrollTop = output.scrollHeight;

// The link of an invitation has it behind the `#`.
const invited = new URLSearchParams(location.hash.slice(1));
const invitation = document.getElementById('invitation');
if (invitation && invited.has('invitation')) {
  invitation.elements.name.value = invited.get('name');
  invitation.elements.password.value = invited.get('invitation');
  history.replaceState(null, '', location.pathname);
  invitation.closest('details').open = true;
  invitation.elements.new_password.focus();
}
