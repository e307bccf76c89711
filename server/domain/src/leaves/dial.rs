//! Connects the uplink to the network.

use std::sync::Arc;

use knot_node::net::BoxedNetwork;
use knot_node::websocket::{Dialer, OriginError};

use super::{Dial, Problem};

/// Returns a [`Dial`] that opens a WebSocket to a server's URL over `network`.
#[must_use]
pub fn dial(dialer: Dialer, network: BoxedNetwork) -> Dial {
    Arc::new(move |url| {
        let dialer = dialer.clone();
        let network = network.clone();
        Box::pin(async move {
            let url = url.parse().map_err(Problem::NotKnot)?;
            Ok(dialer.dial_origin(&network, &url).await?)
        })
    })
}

impl From<OriginError> for Problem {
    fn from(error: OriginError) -> Self {
        match error {
            OriginError::Unreachable(why) => Self::Unreachable(why),
            OriginError::Proxy(why) => Self::Proxy(why),
            OriginError::Certificate(why) => Self::Certificate(why),
            OriginError::NotKnot(why) => Self::NotKnot(why),
        }
    }
}
