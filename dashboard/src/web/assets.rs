//! The scripts and styles, which are compiled in. `assets/uplot` is uPlot 1.6.32, unchanged.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

const ASSETS: [(&str, &str, &str); 6] = [
    ("dashboard.js", SCRIPT, include_str!("../../assets/dashboard.js")),
    ("dashboard.css", STYLE, include_str!("../../assets/dashboard.css")),
    ("icon.svg", "image/svg+xml", include_str!("../../assets/icon.svg")),
    ("uplot.js", SCRIPT, include_str!("../../assets/uplot/uPlot.iife.min.js")),
    ("uplot.css", STYLE, include_str!("../../assets/uplot/uPlot.min.css")),
    ("uplot-license.txt", "text/plain; charset=utf-8", include_str!("../../assets/uplot/LICENSE")),
];

pub(super) async fn serve(Path(name): Path<String>) -> Response {
    match ASSETS.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, text)) => ([(header::CONTENT_TYPE, *kind)], *text).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}
