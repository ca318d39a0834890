//! The dashboard's routes. All of them only read.

mod access;
mod assets;
mod cache;
mod export;
mod lookups;
mod manual;
mod page;
mod pages;
mod series;

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Router, middleware};
use tokio::sync::Semaphore;

pub use access::Passwords;

use crate::alerts::Alerts;
use crate::observation::Observer;
use crate::volumes::ReadVolumes;
use page::Page;
use pages::{Context, Params};

/// Pages that are computed at the same time. The reasons of waiting jobs cost processor time.
const RENDERERS: usize = 4;
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

#[derive(Debug)]
struct Site {
    observer: Arc<Observer>,
    alerts: Alerts,
    passwords: Option<Passwords>,
    histories: series::Histories,
    lookups: lookups::Lookups,
    renderers: Arc<Semaphore>,
}

type Shared = State<Arc<Site>>;

/// Without passwords, the caller must listen on the loopback only.
pub fn router(
    observer: Arc<Observer>,
    alerts: Alerts,
    passwords: Option<Passwords>,
    volumes: Option<Arc<dyn ReadVolumes>>,
) -> Router {
    let renderers = Arc::new(Semaphore::new(RENDERERS));
    let site = Arc::new(Site {
        observer,
        alerts,
        passwords,
        histories: series::histories(),
        lookups: lookups::Lookups::new(volumes),
        renderers,
    });
    let plain =
        |build: fn(&Context) -> Page| get(move |State(site), Query(params)| render(site, params, build));
    let named = |build: fn(&Context, &str) -> Page| -> MethodRouter<Arc<Site>> {
        get(move |State(site), Path(name): Path<String>, Query(params)| {
            render(site, params, move |context| build(context, &name))
        })
    };
    Router::new()
        .route("/", plain(pages::cluster::page))
        .route("/queues/{name}", named(pages::hosts::queue))
        .route("/hosts", plain(pages::hosts::all))
        .route("/hosts/{name}", named(pages::hosts::one))
        .route("/jobs", get(lookups::jobs))
        .route("/jobs/{name}", get(lookups::job))
        .route("/usage", get(lookups::usage))
        .route("/storage", plain(pages::storage::page))
        .route("/volumes", get(lookups::volumes))
        .route("/volumes/{root}", get(lookups::volume))
        .route("/services", plain(pages::machines::services))
        .route("/vms", plain(pages::machines::vms))
        .route("/vms/{name}", named(pages::machines::one_vm))
        .route("/images", plain(pages::machines::images))
        .route("/alerts", plain(pages::alerts::page))
        .route("/series", get(series::serve))
        .route("/metrics", get(export::serve))
        .route("/assets/{name}", get(assets::serve))
        .merge(manual::routes(manual::DIR.as_ref()))
        .fallback(plain(|_| Page::missing("There is no such page.")))
        .layer(middleware::from_fn_with_state(site.clone(), access::guard))
        .layer(middleware::map_response(protect))
        .with_state(site)
}

async fn protect(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn failed(error: &impl std::fmt::Display) -> Response {
    tracing::error!(%error, "a page cannot be made");
    StatusCode::INTERNAL_SERVER_ERROR.into_response()
}

async fn render(
    site: Arc<Site>,
    params: Params,
    build: impl FnOnce(&Context) -> Page + Send + 'static,
) -> Response {
    let turn = site.renderers.clone().acquire_owned().await;
    let work = move || {
        let _turn = turn;
        let context = Context::new(&site.observer, site.alerts.board(), params);
        let page = context.complete(build(&context));
        match page.render() {
            Ok(html) => (if page.is_missing { StatusCode::NOT_FOUND } else { StatusCode::OK }, Html(html))
                .into_response(),
            Err(error) => failed(&error),
        }
    };
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| failed(&error))
}
