// Loads the database: 200 customers, and 30 days of flights between 20 airports.
const { Client } = require("pg");

const sql = `
  create table if not exists customers as
    select 'uid' || n as id, 'Customer ' || n as name from generate_series(0, 199) n;
  create table if not exists flights as
    with airports as (select unnest(string_to_array('AMS AKL BKK BOM CDG DEL FCO FRA GVA HKG IST JFK LHR MNL NRT SIN SVO SYD YUL ZRH', ' ')) as code)
    select 'AA' || row_number() over (order by a.code, b.code, day) as number, a.code as origin, b.code as destination, day
    from airports a, airports b, generate_series(1, 30) day where a.code <> b.code;
  create index if not exists flights_by_route on flights (origin, destination);`;

(async () => {
  const client = new Client(process.env.DATABASE_URL);
  await client.connect();
  await client.query(sql);
  const { rows } = await client.query("select count(*) from flights");
  console.log(`The database has ${rows[0].count} flights.`);
  await client.end();
})();
