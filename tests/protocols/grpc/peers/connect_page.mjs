// Calls the example warehouse from a browser with each Connect transport, and posts the results to the page's server.
import { createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Code, createClient } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import descriptors from "./shop.binpb";

const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, descriptors));
const baseUrl = new URLSearchParams(location.search).get("server");
const transports = {
  "Connect, JSON": createConnectTransport({ baseUrl }),
  "Connect, binary": createConnectTransport({ baseUrl, useBinaryFormat: true }),
  "gRPC-Web": createGrpcWebTransport({ baseUrl }),
};

async function run(transport) {
  const warehouse = createClient(registry.getService("shop.Warehouse"), transport);
  const { stock } = await warehouse.getProduct({ sku: "tea" }, { timeoutMs: 60_000 });
  const stream = [];
  for await (const product of warehouse.listProducts({})) stream.push(product.sku);
  const error = await warehouse.getProduct({ sku: "milk" }).catch((error) => error);
  const [detail] = error.findDetails(registry.getMessage("shop.UnknownProduct"));
  return { unary: Number(stock), stream, error: [Code[error.code], detail.sku] };
}

const results = {};
for (const [name, transport] of Object.entries(transports)) {
  results[name] = await run(transport).catch(String);
}
await fetch("/", { method: "POST", body: JSON.stringify(results) });
