"""Takes logplex batches at /logplex and bulk requests at /logs/_bulk, by HTTPS; prints its port.

Each line goes to the file `logplex` or `bulk` as HOST|APP|PROCESS|seq="N"|TEXT. The second request to these two fails after its lines
were stored. A bulk line with the text 13 is refused, and so is a whole batch with that line at /picky. There, a web
firewall also refuses the line 14. /locked refuses every request.
"""
import base64, collections, http.server, json, re, ssl

FRAME = re.compile(rb'<\d+>1 \d{4}-\S+\+00:00 (\S+) (\S+) (\S+) - (.*)\n', re.S)
requests, stored = collections.Counter(), set()


def logplex(headers, body):
    assert headers['Content-Type'] == 'application/logplex-1' and headers['Logplex-Drain-Token'].startswith('d.')
    runs = [[int(n) for n in run.split('-')] for run in headers['Flynn-Sequences'].split(',') if run]
    sequences = [n for run in runs for n in range(run[0], run[-1] + 1)]
    assert len(sequences) == int(headers['Logplex-Msg-Count'])
    lines = []
    for seq in sequences:
        length, body = body.split(b' ', 1)
        host, app, process, text = (it.decode() for it in FRAME.fullmatch(body[:int(length)]).groups())
        lines.append((host, app, process, seq, text))
        body = body[int(length):]
    assert not body
    return lines, b''


def picky(headers, body):
    return logplex(headers, body)


def bulk(headers, body):
    assert headers['Content-Type'] == 'application/x-ndjson' and body.endswith(b'\n')
    objects, lines, items = [json.loads(line) for line in body.splitlines()], [], []
    for action, it in zip(objects[::2], objects[1::2]):
        status = 409 if action['create']['_id'] in stored else 201
        if status == 201:
            stored.add(action['create']['_id'])
            lines.append((it['host'], it['app'], it['process_type'] + '.' + it['job'], it['seq'], it['message']))
        items.append({'create': {'status': 400 if it['message'] == '13' else status}})
    return lines, json.dumps({'errors': True, 'items': items}).encode()


def mapped(headers, body):
    items = [{'create': {'status': 400}} for _ in body.splitlines()[::2]]
    return [], json.dumps({'errors': True, 'items': items}).encode()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'

    def do_POST(self):
        assert self.headers['Authorization'] == 'Basic ' + base64.b64encode(b'user:s3cret').decode()
        read = {'/logplex': logplex, '/picky': picky, '/locked': picky, '/logs/_bulk': bulk, '/mapped/_bulk': mapped}[self.path]
        lines, answer = read(self.headers, self.rfile.read(int(self.headers['Content-Length'])))
        if read is picky and any(line[4] == '13' for line in lines):
            return self.send_error(422)
        if self.path == '/locked' or read is picky and any(line[4] == '14' for line in lines):
            return self.send_error(403)
        with open(read.__name__, 'a') as file:
            file.writelines('%s|%s|%s|seq="%d"|%s\n' % line for line in lines)
        requests[read] += 1
        status, answer = (503, b'') if requests[read] == 2 and read is not picky else (200, answer)
        self.send_response(status)
        self.send_header('Content-Length', str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(('127.0.0.99', 0), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain('identity.pem')
server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_address[1], flush=True)
server.serve_forever()
