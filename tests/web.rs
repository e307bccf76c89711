//! What a server offers over HTTP: the rules of its API, and its pages.

mod collection_page;
mod dashboard;
mod drafts;
mod http;
mod input;
mod openapi;
mod origins;
pub(crate) mod pages;
