//! `GET /ui` and `GET /ui/{file}`: the files of the web page. They contain no data and need no
//! token. The page gets its data from the other endpoints, with the token that the user enters.

use kv_api::json::ValueEncoding;
use warp::http::header::{
    CONTENT_SECURITY_POLICY, LOCATION, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use warp::http::{HeaderValue, StatusCode};

use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext};
use crate::front::web;

pub async fn get_page(context: RequestContext<'_>) -> Result<Response, HttpError> {
    serve_file(context, Some(web::PAGE))
}

pub async fn get_file(context: RequestContext<'_>) -> Result<Response, HttpError> {
    if context.path_param.is_empty() {
        // The page uses relative URLs, which work only from `/ui`. So redirect `/ui/` to `/ui`.
        let mut response = reply::empty(StatusCode::TEMPORARY_REDIRECT);
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("../ui"));
        return Ok(response);
    }
    let file = web::FILES.iter().find(|file| file.name == context.path_param);
    serve_file(context, file.copied())
}

fn serve_file(
    mut context: RequestContext<'_>,
    file: Option<web::File>,
) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let not_found =
        |detail| Problem::new(StatusCode::NOT_FOUND, "no-route", "no such path", detail);
    if !context.api.has_ui {
        return Err(not_found("This node was started with --no-ui."));
    }
    // The page expects values as text. Under `/api/v1` values are base64, so the page is not served
    // there.
    let file = file.filter(|_| matches!(context.encoding, ValueEncoding::Text));
    let file = file.ok_or_else(|| not_found("The web UI is at /ui."))?;
    let content_type = HeaderValue::from_static(file.content_type());
    let mut response = reply::with_content_type(StatusCode::OK, &content_type, file.text);
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, web::CONTENT_SECURITY_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}
