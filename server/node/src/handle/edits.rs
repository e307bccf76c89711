//! Sends a single edit to the driver, and waits for its outcome.
//!
//! The driver has two inputs for this. Its *commands* keep their order with reads and queries, but carry no option
//! except the editor, which is the user to name in the change. Its *queue of edits* carries all options. A
//! [`Submission`] chooses between them.
//!
//! A response needs a signed causal token that names the request's edits. The request's [`CausalContext`] collects the
//! edits for that. For the first one, the driver can sign the token at once.

use knot_engine::causal::CausalToken;
use knot_engine::documents::Editor;
use knot_engine::{EditError, EditOptions, EditRequest, Edited};
use tokio::sync::oneshot;

use super::causal::SealedEdit;
use super::queues::Channels;
use super::{CausalContext, Command, IssuedToken, Stopped};

/// The options of an edit, and how it reaches the driver.
#[derive(Debug)]
#[non_exhaustive]
pub enum Submission {
    /// As a [`Command`], so the driver takes it in order with reads and queries. A command holds only an editor.
    InOrder(Option<Editor>),
    /// Through the queue of edits, which commands can overtake.
    Queued(EditOptions),
    /// Like `Queued`, and the driver returns the request's causal token with the outcome. Unless the request makes
    /// further edits, issuing the token then needs no second call to the driver.
    Covered(EditOptions),
}

/// The result of [`Handle::submit`](super::Handle::submit).
#[derive(Debug)]
#[non_exhaustive]
pub struct Submitted {
    /// What the edit did, or why the engine refused it.
    pub outcome: Result<Edited, EditError>,
    /// See [`EditOptions::reports_total`].
    pub total: Option<i64>,
}

/// An edit in the driver's queue of edits.
#[derive(Debug)]
pub(crate) struct SingleEdit {
    pub(crate) request: EditRequest,
    pub(crate) options: EditOptions,
    /// The driver adds the edit to this causal token, and signs it.
    pub(crate) token: Option<CausalToken>,
    pub(crate) answer: oneshot::Sender<EditAnswer>,
}

/// The driver's answer to a [`SingleEdit`].
#[derive(Debug)]
pub(crate) struct EditAnswer {
    pub(crate) outcome: Result<Edited, EditError>,
    /// The signed token. It is `None` if the edit brought none or failed, or if the token needs a history that is not
    /// in memory.
    pub(crate) token: Option<IssuedToken>,
    /// See [`EditOptions::reports_total`].
    pub(crate) total: Option<i64>,
}

/// Sends an edit to the driver, waits for its outcome, and records it in the request's [`CausalContext`].
pub(super) async fn submit(
    channels: &Channels,
    request: EditRequest,
    submission: Submission,
) -> Result<Submitted, Stopped> {
    // `base_token` is what the client has sent, to which the driver adds this edit.
    let (options, base_token) = match submission {
        Submission::InOrder(editor) => return submit_command(channels, request, editor).await,
        Submission::Queued(options) => (options, None),
        Submission::Covered(options) => (options, CausalContext::before_first_edit()),
    };

    // A handle from `Handle::new` has no queue of edits until a node opens one, so the edit travels as a command. That
    // drops all options but the editor, which is not acceptable for an idempotency key.
    if !channels.has_queues() && options.key.is_none() {
        return submit_command(channels, request, options.editor).await;
    }

    let document = request.document.clone();
    let (answer, answered) = oneshot::channel();
    let edit = SingleEdit { request, options, token: base_token.clone(), answer };
    channels.send_edit(edit).await?;

    let EditAnswer { outcome, token, total } = answered.await.map_err(|_| Stopped)?;
    let sealed = base_token.zip(token).map(|(base, token)| SealedEdit { base, token });
    CausalContext::record_covered_edit(&document, &outcome, sealed);
    Ok(Submitted { outcome, total })
}

async fn submit_command(
    channels: &Channels,
    request: EditRequest,
    editor: Option<Editor>,
) -> Result<Submitted, Stopped> {
    let document = request.document.clone();
    let command = |answer| match editor {
        Some(editor) => Command::EditBy(editor, request, answer),
        None => Command::Edit(request, answer),
    };

    let outcome = channels.ask(command).await?;
    CausalContext::record_edit(&document, &outcome);
    Ok(Submitted { outcome, total: None })
}
