//! Keeps gateways from forwarding calls in circles.
//!
//! Each gateway adds its ID to the metadata key `forebay-via`. A gateway refuses a call that already carries its own
//! ID, or the IDs of too many gateways. Health checks carry the key as well. So a gateway notices at once if one of its
//! endpoints leads back to it, and never uses that endpoint.

use forebay_edge::{Response, grpc};
use http::HeaderValue;
use tonic::Status;

use crate::{
    gateway_id::{GatewayId, LOOP, VIA},
    request::call::{Call, CallFailure, Handler},
};

/// How many gateways a call may pass through, this one included. A small number ends a forwarding loop early.
const HOPS_MAX: usize = 4;

/// Layer that refuses calls that go in circles.
#[derive(Debug)]
pub(crate) struct LoopGuardLayer<S> {
    inner: S,
    id: HeaderValue,
    /// True if the upstream may forward calls to other gateways. A member in this process never does.
    is_remote_upstream: bool,
}

impl<S> LoopGuardLayer<S> {
    /// Without `is_remote_upstream`, calls are not checked.
    pub(crate) fn new(inner: S, id: GatewayId, is_remote_upstream: bool) -> LoopGuardLayer<S> {
        let id = HeaderValue::try_from(id.to_string()).expect("an id is hexadecimal");
        LoopGuardLayer { inner, id, is_remote_upstream }
    }

    fn via(&self, hops: Option<&HeaderValue>) -> Result<HeaderValue, Status> {
        let Some(hops) = hops else { return Ok(self.id.clone()) };
        let hops = hops.to_str().map_err(|_| Status::invalid_argument("forebay: malformed metadata forebay-via"))?;
        if hops.split(',').any(|hop| self.id == hop) {
            return Err(Status::failed_precondition(LOOP));
        }
        if hops.split(',').count() >= HOPS_MAX {
            let text = format!("forebay: the call passed through more than {HOPS_MAX} gateways");
            return Err(Status::failed_precondition(text));
        }
        let extended = [hops.as_bytes(), b",", self.id.as_bytes()].concat();
        Ok(HeaderValue::try_from(extended).expect("both halves are visible ASCII"))
    }
}

impl<S: Handler> Handler for LoopGuardLayer<S> {
    async fn handle(&self, mut call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        if self.is_remote_upstream {
            let headers = call.request.headers_mut();
            let via = self.via(grpc::field(headers, &VIA))?;
            headers.insert(VIA, via);
        }
        self.inner.handle(call).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_passes_each_gateway_once_and_its_hops_are_limited() {
        let [a, b, c, d, e] = [1, 2, 3, 4, 5].map(|id| LoopGuardLayer::new((), GatewayId(id), true));
        let first = a.via(None).unwrap();
        let second = b.via(Some(&first)).unwrap();
        assert_eq!(second, "0000000000000001,0000000000000002");
        assert_eq!(a.via(Some(&second)).unwrap_err().message(), LOOP);
        let fourth = d.via(Some(&c.via(Some(&second)).unwrap())).unwrap();
        assert_eq!(
            e.via(Some(&fourth)).unwrap_err().message(),
            "forebay: the call passed through more than 4 gateways"
        );
    }
}
