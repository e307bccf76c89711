//! Loro, with its default settings.

use bytes::Bytes;
use loro::{
    Container, ExportMode, LoroCounter, LoroDoc, LoroList, LoroMap, LoroValue, ValueOrContainer, VersionVector,
};
use serde_json::Value;

use super::{COUNTER, LIST, Replica, Step};
use crate::Result;

pub(crate) struct Loro {
    document: LoroDoc,
    root: LoroMap,
    /// The version before the first edit that is not sent yet.
    unsent_since: Option<VersionVector>,
}

impl Loro {
    fn commit(&mut self, edit: impl FnOnce(&LoroMap) -> Result<()>) -> Result<()> {
        self.unsent_since.get_or_insert_with(|| self.document.oplog_vv());
        edit(&self.root)?;
        self.document.commit();
        Ok(())
    }
}

impl Replica for Loro {
    type Content = LoroValue;

    fn new(index: u8) -> Result<Self> {
        let document = LoroDoc::new();
        document.set_peer_id(index.into())?;
        Ok(Self { root: document.get_map("root"), document, unsent_since: None })
    }

    fn create(&mut self, body: &Value) -> Result<()> {
        self.commit(|root| fill_map(root, body))
    }

    fn create_counter(&mut self) -> Result<()> {
        self.commit(|root| Ok(root.insert_container(COUNTER, LoroCounter::new())?.increment(1.0)?))
    }

    fn edit(&mut self, step: Step) -> Result<()> {
        self.commit(|root| {
            match step {
                Step::Set(field, number) => root.insert(field, number)?,
                Step::Append(number) => child(root, LIST)?.as_list().ok_or("not a list")?.push(number)?,
                Step::Increment => child(root, COUNTER)?.as_counter().ok_or("not a counter")?.increment(1.0)?,
            }
            Ok(())
        })
    }

    fn take_changes(&mut self) -> Result<Vec<Bytes>> {
        // Loro packs a whole branch into one update.
        let Some(version) = self.unsent_since.take() else { return Ok(Vec::new()) };
        Ok(vec![self.document.export(ExportMode::updates(&version))?.into()])
    }

    fn merge(self, changes: &[Bytes]) -> Result<Self> {
        for update in changes {
            self.document.import(update)?;
        }
        Ok(self)
    }

    fn read(&mut self) -> Result<LoroValue> {
        Ok(self.root.get_deep_value())
    }

    fn to_json(content: LoroValue) -> Result<Value> {
        Ok(serde_json::to_value(content)?)
    }

    fn has_conflict(&mut self, _field: &str) -> Result<Option<bool>> {
        Ok(None)
    }
}

fn child(map: &LoroMap, field: &str) -> Result<Container> {
    match map.get(field) {
        Some(ValueOrContainer::Container(container)) => Ok(container),
        Some(ValueOrContainer::Value(_)) | None => Err(format!("{field} is not a container").into()),
    }
}

fn fill_map(map: &LoroMap, content: &Value) -> Result<()> {
    for (field, value) in content.as_object().into_iter().flatten() {
        if value.is_object() {
            fill_map(&map.insert_container(field, LoroMap::new())?, value)?;
        } else if value.is_array() {
            fill_list(&map.insert_container(field, LoroList::new())?, value)?;
        } else {
            map.insert(field, value.clone())?;
        }
    }
    Ok(())
}

fn fill_list(list: &LoroList, content: &Value) -> Result<()> {
    for value in content.as_array().into_iter().flatten() {
        if value.is_object() {
            fill_map(&list.push_container(LoroMap::new())?, value)?;
        } else if value.is_array() {
            fill_list(&list.push_container(LoroList::new())?, value)?;
        } else {
            list.push(value.clone())?;
        }
    }
    Ok(())
}
