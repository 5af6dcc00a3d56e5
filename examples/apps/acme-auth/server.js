// Says who a customer is: GET /customers/uid7.
const http = require("node:http");
const { read } = require("./database");

async function answer(path, response) {
  if (path === "/") return [200, (await read(response, "select count(*) as customers from customers"))[0]];
  const [, id] = path.match(/^\/customers\/(\w+)$/) ?? [];
  const [customer] = id ? await read(response, "select id, name from customers where id = $1", [id]) : [];
  return customer ? [200, customer] : [404, null];
}

const server = http.createServer(async (request, response) => {
  const [status, body] = await answer(request.url, response).catch((error) => [503, { error: error.message }]);
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body) + "\n");
});
server.listen(process.env.PORT ?? 8080);
process.on("SIGTERM", () => server.close(() => process.exit()));
