// Loads the OpenAPI document, asks for a token if the server requires one, and starts Swagger UI.
const element = (id) => document.getElementById(id);

// Swagger UI renders descriptions as Markdown and HTML by default.
const plainText = () => ({
  wrapComponents: {
    Markdown: (_, { React }) => ({ source }) =>
      React.createElement("p", { style: { whiteSpace: "pre-wrap", margin: 0 } }, source),
  },
});

async function load(token) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(element("viewer").dataset.document, { headers });
  const spec = await response.json();
  if (response.status === 401 && !token) throw new Error("This server requires authentication.");
  if (!response.ok) throw new Error(spec.message ?? spec.detail ?? response.statusText);
  element("login").hidden = true;
  document.title = spec.info.title;
  spec.servers = [{ url: new URL(".", location.href).href.slice(0, -1) }]; // a proxy may add a prefix
  const hasBearerScheme = "bearer" in (spec.components.securitySchemes ?? {});
  const viewer = SwaggerUIBundle({
    spec,
    domNode: element("viewer"),
    validatorUrl: null,
    oauth2RedirectUrl: new URL("docs/oauth2-redirect", location.href).href,
    plugins: [plainText],
    onComplete: () => token && hasBearerScheme && viewer.preauthorizeApiKey("bearer", token),
    requestInterceptor(request) {
      const isOwn = new URL(request.url, location.href).origin === location.origin;
      if (isOwn && !hasBearerScheme) request.headers = { ...headers, ...request.headers };
      return request;
    },
  });
  viewer.initOAuth({ usePkceWithAuthorizationCodeGrant: true });
}

function showProblem(error) {
  element("problem").textContent = error.message;
  element("login").hidden = false;
}

element("login").addEventListener("submit", (event) => {
  event.preventDefault();
  load(element("token").value.trim()).catch(showProblem);
});
load("").catch(showProblem);
