//! The additional steps of a login: its permit before, and its token or wrong password afterwards.

use std::net::IpAddr;

use forebay_edge::{Body, Response, grpc};
use forebay_proto::{Error, etcdserverpb::AuthenticateResponse};
use prost::Message as _;
use tokio::sync::OwnedSemaphorePermit;

use super::{AdmissionState, flowcontrol::seats::now, refusal::Refusal};
use crate::{
    request::{admitted::AdmittedRequest, call::CallFailure},
    response,
};

impl AdmissionState {
    /// Waits until a login may start. The error tells the client how long it must wait because of earlier wrong
    /// passwords.
    pub(super) async fn acquire_login_permit(
        &self,
        address: IpAddr,
        user: &[u8],
    ) -> Result<OwnedSemaphorePermit, Refusal> {
        let permit = self.logins.acquire(address).await;
        let wait = self.failed_logins.lock().wait(now(), address, user);
        if wait.is_zero() {
            return Ok(permit);
        }
        Err(Refusal::guesses(wait))
    }

    /// Remembers the user of a new token, or counts a wrong password.
    pub(super) async fn record_login(
        &self,
        admitted: &AdmittedRequest,
        response: Box<Response>,
    ) -> Result<Box<Response>, CallFailure> {
        let (mut head, body) = response.into_parts();
        match response::unary(Response::from_parts(head.clone(), body).into()).await? {
            Ok((message, trailers)) => {
                let user = admitted.summary.as_ref().and_then(|summary| summary.user.as_deref());
                let user = user.and_then(|user| std::str::from_utf8(user).ok());
                if let (Some(user), Ok(answer)) = (user, AuthenticateResponse::decode(message.clone())) {
                    self.identities.logged_in(user, &answer.token);
                }
                Ok(Response::from_parts(head, Body::with_trailers(grpc::framed(&message), trailers)).into())
            }
            Err(trailers) => {
                if response::status_text(&trailers) == Error::AuthFailed.message()
                    && let Some((address, user)) = admitted.login()
                {
                    self.failed_logins.lock().failed(now(), address, user);
                }
                head.headers.extend(trailers);
                Ok(Response::from_parts(head, Body::empty()).into())
            }
        }
    }
}
