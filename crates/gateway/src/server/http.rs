//! Helpers that build plain HTTP responses, for the health checks and the JSON API.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};
use tonic::body::Body;

use crate::grpc::Paced;

pub(crate) fn not_found() -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "text/plain", "404 page not found\n".into())
}

pub(crate) fn text_response(code: StatusCode, content_type: &'static str, text: String) -> Response<Body> {
    respond(code, content_type, Body::new(Full::new(Bytes::from(text))))
}

/// Builds a streamed JSON response. In HTTP/2, its next frame is produced only after the previous
/// frame has been written.
pub(crate) fn paced_response(body: Body) -> Response<Body> {
    let mut response = respond(StatusCode::OK, "application/json", body);
    response.extensions_mut().insert(Paced);
    response
}

pub(crate) fn respond(code: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    *response.headers_mut() = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
    response
}
