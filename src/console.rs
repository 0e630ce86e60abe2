//! The web console: one embedded page with its script and style.
//!
//! The page is the same for everyone and contains no data, so every client that reaches the port may load it. It reads
//! its data from other pages of the same server, and each of those checks the caller's permission itself. The
//! `Content-Security-Policy` allows no markup, script or style from other servers, and no requests to them.

use axum::{
    Router,
    response::Redirect,
    routing::{any, get},
};
use http::{
    HeaderValue, StatusCode,
    header::{
        ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
        X_FRAME_OPTIONS,
    },
};
use tower_http::set_header::SetResponseHeaderLayer;

/// The path of the console.
pub const PATH: &str = "/console/";

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// Each file: name, content type, content.
const FILES: [(&str, &str, &str); 5] = [
    ("", "text/html; charset=utf-8", include_str!("console/index.html")),
    ("console.js", "text/javascript; charset=utf-8", include_str!("console/console.js")),
    ("editor.js", "text/javascript; charset=utf-8", include_str!("console/editor.js")),
    ("values.js", "text/javascript; charset=utf-8", include_str!("console/values.js")),
    ("console.css", "text/css; charset=utf-8", include_str!("console/console.css")),
];

/// The routes of the console.
pub fn routes() -> Router {
    // The redirect is relative, because a proxy may serve the port under a path.
    let redirect = Redirect::permanent(PATH.trim_start_matches('/'));
    let mut routes = Router::new().route(PATH.trim_end_matches('/'), any(redirect));
    let wrong_method = (StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET, HEAD")], "Method Not Allowed\n");
    for (name, content_type, text) in FILES {
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_FRAME_OPTIONS, "DENY"),
            (REFERRER_POLICY, "no-referrer"),
            // Another release may serve a different page at the same address.
            (CACHE_CONTROL, "no-cache"),
        ];
        routes = routes.route(&format!("{PATH}{name}"), get((headers, text)).fallback(wrong_method.clone()));
    }
    routes.route_layer(SetResponseHeaderLayer::overriding(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")))
}

#[cfg(test)]
mod tests {
    use http::header::LOCATION;

    use super::*;

    fn ask(method: &str, path: &str) -> forebay_edge::Response {
        let request = http::Request::builder().method(method).uri(path).body(forebay_edge::Body::empty()).unwrap();
        futures::FutureExt::now_or_never(forebay_edge::http::serve(&routes(), request)).expect("pages are ready")
    }

    #[test]
    fn the_console_is_small_and_forbids_external_content() {
        assert!(FILES.iter().map(|(.., text)| text.len()).sum::<usize>() < 300 << 10);
        for (name, content_type, _) in FILES {
            let response = ask("GET", &format!("{PATH}{name}"));
            assert_eq!(response.status(), StatusCode::OK, "{name}");
            assert_eq!(response.headers()[CONTENT_TYPE], content_type);
            let policy = response.headers()[CONTENT_SECURITY_POLICY].to_str().expect("text");
            assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        }
        assert_eq!(ask("GET", "/console").headers()[LOCATION], "console/");
        assert_eq!(ask("POST", PATH).status(), StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(ask("GET", "/console/../x").status(), StatusCode::NOT_FOUND);
        assert!(ask("GET", "/consoles").status() == 404 && ask("GET", "/").status() == 404);
    }

    #[test]
    fn the_console_loads_nothing_external_and_never_renders_data_as_markup() {
        let [(_, _, page), (_, _, script), (_, _, editor), (_, _, values), (_, _, style)] = FILES;
        let script = &[script, editor, values].concat();
        // The SVG namespace looks like an address, but nothing is loaded from it.
        let addresses = |text: &str| text.replace("http://www.w3.org/2000/svg", "").contains("://");
        assert!(!addresses(page) && !addresses(script) && !addresses(style));
        for forbidden in [".innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "new Function"] {
            assert!(!script.contains(forbidden), "{forbidden}");
        }
        assert!(!page.contains("<script>") && !page.contains(" style=") && !page.contains(" onclick="));
    }
}
