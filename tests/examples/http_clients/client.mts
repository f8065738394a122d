// Calls the shop with types that openapi-typescript generates from the documents that the services serve.
import createClient from "openapi-fetch";
import type { paths as CartPaths } from "./cart.js";
import type { paths as CatalogPaths } from "./catalog.js";

declare const process: { argv: string[] };
const [catalogUrl, cartUrl, token] = process.argv.slice(2);
const catalog = createClient<CatalogPaths>({ baseUrl: catalogUrl });
const cart = createClient<CartPaths>({ baseUrl: cartUrl, headers: { Authorization: `Bearer ${token}` } });

const found = await catalog.GET("/products", { params: { query: { text: "tiny red wool teapot", limit: 1 } } });
if (!found.data) throw new Error(JSON.stringify(found.error));
const name: string = found.data[0].name;

const path = { sku: found.data[0].sku };
const lines = await cart.PUT("/cart/{sku}", { params: { path }, body: { quantity: 3 } });
const quantity: number | undefined = lines.data?.[0].quantity;
const emptied = await cart.POST("/shop.Cart/put", { body: { ...path, quantity: 0 } });

const missing = await catalog.GET("/products/{sku}", { params: { path: { sku: "none" } } });
const reason: string | undefined = missing.error?.reason;

console.log(JSON.stringify({ name, quantity, emptied: emptied.data, reason }));

// Never called. If the generated types accept one of these lines, tsc fails.
export async function invalid() {
  // @ts-expect-error: the quantity must be a number
  await cart.PUT("/cart/{sku}", { params: { path }, body: { quantity: "3" } });
  // @ts-expect-error: there is no such route
  await catalog.GET("/product");
  // @ts-expect-error: a product has no such field
  return found.data?.[0].price;
}
