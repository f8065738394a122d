// Calls the warehouse with gRPC's client for Node: node client.mjs [HOST:PORT]
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const proto = fileURLToPath(new URL("protos/shop.proto", import.meta.url));
const { shop } = grpc.loadPackageDefinition(loadSync(proto, { longs: Number, defaults: true }));
const warehouse = new shop.Warehouse(process.argv[2] ?? "127.0.0.1:7000", grpc.credentials.createInsecure());
const getProduct = promisify(warehouse.getProduct).bind(warehouse);

console.log("get:", await getProduct({ sku: "tea" }));

for await (const product of warehouse.listProducts({})) {
  console.log("list:", product);
}

const restock = warehouse.restock();
restock.write({ deliveries: { sku: "tea", amount: 5 } });
restock.write({ deliveries: { sku: "cocoa", amount: 2 } });
restock.end();
for await (const product of restock) {
  console.log("restock:", product);
}

try {
  await getProduct({ sku: "milk" });
} catch (error) {
  console.log("error:", grpc.status[error.code], error.details);
}

warehouse.close();
