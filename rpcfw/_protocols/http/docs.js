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
  const response = await fetch("openapi.json", { headers });
  const spec = await response.json();
  if (response.status === 401 && !token) throw new Error("This server requires authentication.");
  if (!response.ok) throw new Error(spec.message);
  element("login").hidden = true;
  document.title = spec.info.title;
  spec.servers = [{ url: new URL(".", location.href).href.slice(0, -1) }]; // a proxy may add a prefix
  const viewer = SwaggerUIBundle({
    spec,
    domNode: element("viewer"),
    validatorUrl: null,
    plugins: [plainText],
    onComplete: () => token && spec.security && viewer.preauthorizeApiKey("bearer", token),
    requestInterceptor(request) {
      if (token && !spec.security) Object.assign(request.headers, headers);
      return request;
    },
  });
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
