// A terminal over a WebSocket: bytes are input and output; text is the size on the way there, and the outcome on the way back.
'use strict';
{
  const start = document.getElementById('start');
  const state = document.getElementById('terminal-state');
  const hint = state.textContent;
  const theme = { background: '#12161f', foreground: '#dfe4ee' };
  const terminal = new Terminal({ screenReaderMode: true, minimumContrastRatio: 4.5, fontSize: 13, fontFamily: 'ui-monospace, monospace', theme });
  const fit = new FitAddon.FitAddon();
  terminal.loadAddon(fit);
  terminal.open(document.getElementById('terminal'));
  fit.fit();
  addEventListener('resize', () => fit.fit());

  let socket;
  const isOpen = () => socket?.readyState === WebSocket.OPEN;
  // The keyboard must not be trapped here.
  terminal.attachCustomKeyEventHandler((event) => event.key !== 'Tab' || (isOpen() && !event.shiftKey));
  terminal.onData((text) => isOpen() && socket.send(new TextEncoder().encode(text)));
  terminal.onResize(({ rows, cols }) => isOpen() && socket.send(JSON.stringify([rows, cols])));

  // Only a click starts a shell: a link from elsewhere must not.
  start?.addEventListener('click', () => {
    const job = new URLSearchParams(location.search).get('job') ?? '';
    const query = new URLSearchParams({ job, rows: terminal.rows, columns: terminal.cols });
    let outcome = 'The connection broke, or was refused.';
    start.disabled = true;
    state.textContent = hint;
    terminal.reset();
    terminal.focus();
    socket = new WebSocket(`wss://${location.host}${location.pathname}/socket?${query}`);
    socket.binaryType = 'arraybuffer';
    socket.onmessage = ({ data }) => {
      if (typeof data === 'string') outcome = data;
      else terminal.write(new Uint8Array(data));
    };
    socket.onclose = () => {
      state.textContent = outcome;
      start.disabled = false;
    };
  });
}
