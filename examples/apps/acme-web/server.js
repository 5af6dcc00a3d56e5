// Finds flights for a customer, whom the service acme-auth must know.
const dns = require("node:dns/promises");
const http = require("node:http");
const { read, retry } = require("./database");

// The instances of acme-auth, from the hosts' DNS. The last answer serves while DNS is away.
const resolver = new dns.Resolver({ timeout: 300, tries: 1 });
let instances = [];
async function discover() {
  try {
    const records = await resolver.resolveSrv("web.acme-auth.discoverd");
    instances = await Promise.all(records.map(async ({ name, port }) => ({ host: (await resolver.resolve4(name))[0], port })));
  } catch (error) {
    console.log(`acme-auth was not looked up: ${error.code}`);
  }
  setTimeout(discover, instances.length ? 500 : 100).unref();
}
discover();

const agent = new http.Agent({ keepAlive: true });
let turn = 0;

// Each attempt asks the next instance. Gives null for an unknown customer.
function customer(id, response) {
  const first = turn++;
  const path = `/customers/${encodeURIComponent(id)}`;
  return retry(response, async (attempt) => {
    if (!instances.length) throw new Error("acme-auth has no instances");
    const instance = instances[(first + attempt) % instances.length];
    const reply = await new Promise((resolve, reject) => {
      http.get({ ...instance, path, agent, signal: AbortSignal.timeout(1000) }, resolve).on("error", reject);
    });
    const body = Buffer.concat(await reply.toArray());
    if (reply.statusCode >= 500) throw new Error(`acme-auth answered ${reply.statusCode}`);
    return JSON.parse(body);
  });
}

async function answer(query, response) {
  const [from, to] = [query.get("from") ?? "ZRH", query.get("to") ?? "JFK"];
  const [who, flights] = await Promise.all([
    customer(query.get("customer") ?? "uid0", response),
    read(response, "select number, day from flights where origin = $1 and destination = $2 order by day limit 3", [from, to]),
  ]);
  return who ? [200, { customer: who.name, from, to, flights }] : [403, { error: "unknown customer" }];
}

const server = http.createServer(async (request, response) => {
  const query = new URLSearchParams(request.url.split("?")[1]);
  const [status, body] = await answer(query, response).catch((error) => [503, { error: error.message }]);
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body) + "\n");
});
server.listen(process.env.PORT ?? 8080);
process.on("SIGTERM", () => server.close(() => process.exit()));
