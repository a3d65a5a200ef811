//! Local replies: the responses that the proxy generates for its own errors.

use http::StatusCode;
use mesh_http::message::{Response, is_value, name};
use mesh_net::escape::one_line;

use super::ProxyBody;
use crate::error::{AuthFailure, ERROR_HEADER, RULE_HEADER, RequestError};
use crate::http::grpc;

/// The header that indicates that the agent is overloaded, not the service.
const SHED_HEADER: &str = "x-mesh-shed";

impl RequestError {
    /// Builds the error response, in gRPC form if `is_grpc` is set.
    pub(crate) fn response_to(&self, is_grpc: bool) -> Response<ProxyBody> {
        if is_grpc {
            return grpc_reply(self);
        }
        // The response of a forward-auth service is passed on as it is.
        if let Self::Auth(AuthFailure::AuthzDenied(denial)) = self
            && let Some((fields, body)) = denial.reply.clone()
        {
            return Response { status: denial.status, fields, body: ProxyBody::from_bytes(body) };
        }
        self.response()
    }

    /// Builds the HTTP error response.
    pub(crate) fn response(&self) -> Response<ProxyBody> {
        // The message may quote policy or the request.
        let body = ProxyBody::from_bytes(format!("mesh: {}\n", one_line(&self.to_string())));
        let mut response = Response::new(self.status(), body);
        response.fields.set(name::CONTENT_TYPE, b"text/plain; charset=utf-8");
        response.fields.set(ERROR_HEADER, self.code().as_bytes());
        if *self == Self::Shed {
            response.fields.set(SHED_HEADER, b"1");
        }
        if let Self::Auth(failure) = self
            && let Some(challenge) = failure.challenge()
        {
            response.fields.set("www-authenticate", challenge.as_bytes());
        }
        let rule = match self {
            Self::Denied { rule, .. } => Some(rule),
            Self::RateLimited(exceeded) => {
                response.fields.set_number("retry-after", exceeded.retry_after_secs);
                exceeded.status.add_rate_limit_headers(&mut response.fields);
                Some(&exceeded.limit)
            }
            _ => None,
        };
        if let Some(rule) = rule.filter(|rule| is_value(rule.as_bytes())) {
            response.fields.set(RULE_HEADER, rule.as_bytes());
        }
        response
    }
}

/// Builds the trailers-only gRPC response for a proxy error.
fn grpc_reply(error: &RequestError) -> Response<ProxyBody> {
    let mut response = error.response().map(|_| ProxyBody::empty());
    response.status = StatusCode::OK;
    response.fields.set(name::CONTENT_TYPE, b"application/grpc");
    response.fields.set_number("grpc-status", grpc::status(error).into());
    response.fields.set("grpc-message", grpc::percent_encode(&format!("mesh: {error}")).as_bytes());
    response
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use mesh_http::message::{Body, Part};

    use super::*;

    #[tokio::test]
    async fn error_body_is_one_line_of_text() {
        let mut body = RequestError::Connect("a\u{1b}[31m\nFORGED".to_owned()).response().body;
        let Some(Ok(Part::Data(text))) = poll_fn(|cx| body.poll_part(cx)).await else {
            panic!("the response has no body");
        };
        assert_eq!(text, "mesh: cannot connect to a\\u001b[31m\\nFORGED\n");
    }
}
