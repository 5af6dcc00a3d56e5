"""A registry that works like Docker's: tokens, an index, and layers behind redirects.

Usage: registry.py ADDRESS DIRECTORY. Prints its port, and then `PRIVATE path` for each request to a port on the loopback,
or to one that speaks plain HTTP.
"""
import hashlib, http.server, json, platform, ssl, sys, threading

blobs = {}
def store(kind, content):
    content = content if isinstance(content, bytes) else json.dumps(content).encode()
    digest = "sha256:" + hashlib.sha256(content).hexdigest()
    blobs[digest] = content
    return {"mediaType": "application/vnd.oci.image." + kind, "digest": digest, "size": len(content)}

# No host runs this architecture, so the deployment ends right after the copy.
config = store("config.v1+json", {"os": "linux", "architecture": "s390x"})
image = store("manifest.v1+json", {"schemaVersion": 2, "config": config, "layers": [store("layer.v1.tar", b"layer")]})
image["platform"] = {"os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]}
index = store("index.v1+json", {"schemaVersion": 2, "manifests": [image]})

class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self, status, headers={}, body=b""):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        path, login = self.path.split("?")[0], self.headers["Authorization"]
        last, inside = path.split("/")[-1], f"https://127.0.0.1:{private.server_port}/secret"
        if self.server in [private, plain]:
            print("PRIVATE", path, flush=True)
            self.answer(404)
        elif self.server is cdn:
            # Like S3, it refuses the registry's token.
            self.answer(400) if login else self.answer(200, body=blobs[last])
        elif path == "/token":
            is_known = login == "Basic Ym9iOnB3" and "scope=repository%3A" in self.path
            token = {"token": "ticket\nX-Added: 1" if "lines" in self.path else "ticket", "more": "x" * 99999 * ("large" in self.path)}
            self.answer(200, body=json.dumps(token).encode()) if is_known else self.answer(401)
        elif login != "Bearer ticket":
            realm = inside if "/realm/" in path else f"https://{self.headers['Host']}/token"
            self.answer(401, {"WWW-Authenticate": f'Bearer realm="{realm}",service="test"'})
        elif "/manifest/" in path or "/layer/blobs/" in path:
            self.answer(307, {"Location": inside})
        elif "/plain/" in path:
            self.answer(307, {"Location": f"http://{sys.argv[1]}:{plain.server_port}/secret"})
        elif "/blobs/" in path:
            self.answer(307, {"Location": f"https://{sys.argv[1]}:{cdn.server_port}/{last}"})
        elif last in blobs:
            self.answer(200, {"Content-Type": image["mediaType"]}, blobs[last])
        else:
            self.answer(200, {"Content-Type": index["mediaType"]}, blobs[index["digest"]])

    def log_message(self, *_): pass

registry, cdn, plain, private = [http.server.ThreadingHTTPServer((it, 0), Handler) for it in [sys.argv[1]] * 3 + ["127.0.0.1"]]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[2] + "/certificate.pem", sys.argv[2] + "/key.pem")
for server in [registry, cdn, private]:
    server.socket = tls.wrap_socket(server.socket, server_side=True)
for server in [cdn, plain, private]:
    threading.Thread(target=server.serve_forever, daemon=True).start()
print(registry.server_port, flush=True)
registry.serve_forever()
