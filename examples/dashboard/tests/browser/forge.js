// A git server with one repository, which holds a small web app.
const { execFileSync, spawn } = require('node:child_process');
const fs = require('node:fs');
const http = require('node:http');

const APP = `#!/usr/bin/env python3
import http.server, os, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Type', 'text/html')
        self.end_headers()
        self.wfile.write(b'<!doctype html><title>shop</title>Hello from the shop')
    def log_message(self, *_):
        pass
print('listening on port', os.environ['PORT'], flush=True)
print('<script>alert("markup in a log is only text")</script>', flush=True)
# Not 0.0.0.0: a job of another cluster on this machine may have the same port, at another address.
http.server.ThreadingHTTPServer((os.environ['EXTERNAL_IP'], int(os.environ['PORT'])), Handler).serve_forever()
`;

// Resolves to the server, and the repository's URL.
async function serve(root) {
  const dir = `${root}/shop.git`;
  fs.mkdirSync(dir);
  fs.writeFileSync(`${dir}/Procfile`, 'web: ./serve\n');
  fs.writeFileSync(`${dir}/serve`, APP, { mode: 0o755 });
  const env = { PATH: process.env.PATH, GIT_CONFIG_GLOBAL: '/dev/null', GIT_CONFIG_NOSYSTEM: '1' };
  for (const command of ['init -q -b live', 'add -A', '-c user.name=Test -c user.email=test@example.com commit -qm first']) {
    execFileSync('git', command.split(' '), { cwd: dir, env });
  }
  const server = http.createServer((request, response) => {
    const isOffer = request.method === 'GET';
    response.setHeader('Content-Type', `application/x-git-upload-pack-${isOffer ? 'advertisement' : 'result'}`);
    if (isOffer) response.write('001e# service=git-upload-pack\n0000');
    const git = spawn('git', ['upload-pack', '--stateless-rpc', ...(isOffer ? ['--advertise-refs'] : []), dir], { env });
    request.pipe(git.stdin);
    git.stdout.pipe(response);
  });
  await new Promise((listening) => server.listen(0, '127.0.0.1', listening));
  return { server, url: `http://127.0.0.1:${server.address().port}/shop.git` };
}

module.exports = { serve };
