// Lists and calls the catalog's tools with an official SDK: node agent.mjs URL TOKEN auto|legacy|v1
const [url, token, mode] = process.argv.slice(2);
const { Client, StreamableHTTPClientTransport } =
  mode === "v1"
    ? {
        ...(await import("@modelcontextprotocol/sdk/client/index.js")),
        ...(await import("@modelcontextprotocol/sdk/client/streamableHttp.js")),
      }
    : await import("@modelcontextprotocol/client");

async function connect(headers) {
  const client = new Client({ name: "test", version: "1" }, { versionNegotiation: { mode } });
  const transport = new StreamableHTTPClientTransport(new URL(url), { requestInit: { headers } });
  await client.connect(transport);
  return [client, transport];
}

const [client, transport] = await connect({ Authorization: `Bearer ${token}` });
const progress = [];
const options = { onprogress: (each) => progress.push(each.progress) };
const call = (name, values) =>
  client.callTool({ name, arguments: values }, ...(mode === "v1" ? [undefined, options] : [options]));

const tools = (await client.listTools()).tools.map((tool) => tool.name);
const [product] = (await call("search", { text: "", limit: 1 })).structuredContent.result;
const report = {
  version: transport.protocolVersion,
  tools,
  product: (await call("product", { sku: product.sku })).structuredContent,
  prices: (await call("watch_price", { sku: product.sku, limit: 1 })).structuredContent.result,
  progress,
  missing: await call("product", { sku: "none" }),
  denied: await call("set_price", { sku: product.sku, price_cents: 1 }).catch(() => true),
  anonymous: await connect({}).catch(() => "rejected"),
};
await client.close();
console.log(JSON.stringify(report));
