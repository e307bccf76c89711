//! Gives the files of an upload to the container's user.
//!
//! Docker's own option for this looks the user up on the server instead of in the image, and fails for `1000:1000`.
//! Without that option Docker keeps the ids in the archive, so this module rewrites them.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use futures_util::stream::{BoxStream, StreamExt};
use tar::{Archive, Header};

use super::attach::{self, Framing};
use super::{InsideError, call, collect};
use crate::runtime::{Call, Runtime, SpaceContainer};

const BLOCK_BYTES: usize = 512;
const ACCOUNTS_BYTES_MAX: usize = 4 << 20;
const WHAT: &str = "look up the container's user";

/// The columns that `/etc/passwd` and `/etc/group` have in common.
const NAME_COLUMN: usize = 0;
const ID_COLUMN: usize = 2;
/// The column of `/etc/passwd` with the user's primary group.
const GROUP_COLUMN: usize = 3;

/// The owner of uploaded files. The default is root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Ownership {
    uid: u64,
    gid: u64,
}

impl Ownership {
    /// Finds the ids of the container's user in the container's own files.
    pub(super) async fn look_up(runtime: &Runtime, details: &SpaceContainer) -> Result<Self, InsideError> {
        if details.user.is_empty() {
            return Ok(Self::default());
        }

        let users = read(runtime, details, "/etc/passwd").await?;
        let groups = read(runtime, details, "/etc/group").await?;
        let unknown =
            || InsideError::cannot(WHAT, format!("{} is not in its /etc/passwd and /etc/group", details.user));
        Self::resolve(&details.user, &users, &groups).ok_or_else(unknown)
    }

    /// Resolves `user[:group]`, given the contents of `/etc/passwd` and `/etc/group`.
    fn resolve(text: &str, users: &str, groups: &str) -> Option<Self> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let uid = user.parse().ok().or_else(|| find_id(users, user, ID_COLUMN))?;
        let gid = match group {
            "" => find_id(users, user, GROUP_COLUMN).unwrap_or(0),
            group => group.parse().ok().or_else(|| find_id(groups, group, ID_COLUMN))?,
        };
        Some(Self { uid, gid })
    }

    /// Rewrites each header of a tar archive that arrives in pieces.
    pub(super) fn apply(self, archive: BoxStream<'static, io::Result<Bytes>>) -> BoxStream<'static, io::Result<Bytes>> {
        let mut header = Vec::with_capacity(BLOCK_BYTES);
        let mut data_bytes_left = 0_u64;

        let pieces = archive.map(move |piece| {
            let mut piece = piece?;
            let mut rewritten = BytesMut::with_capacity(piece.len() + BLOCK_BYTES);
            while !piece.is_empty() {
                // The rest of the current file passes unchanged.
                let data = piece.split_to(piece.len().min(data_bytes_left.try_into().unwrap_or(usize::MAX)));
                data_bytes_left -= data.len() as u64;
                rewritten.extend_from_slice(&data);

                // The next header is held back until it is complete.
                header.extend_from_slice(&piece.split_to(piece.len().min(BLOCK_BYTES - header.len())));
                if header.len() == BLOCK_BYTES {
                    data_bytes_left = self.rewrite(&mut header)?;
                    rewritten.extend(header.drain(..));
                }
            }
            Ok(rewritten.freeze())
        });
        pieces.boxed()
    }

    /// Sets the owner in one header. Returns the length of the data that follows it, with its padding.
    fn rewrite(self, block: &mut [u8]) -> io::Result<u64> {
        // Blocks of zeros end the archive.
        if block.iter().all(|byte| *byte == 0) {
            return Ok(0);
        }

        let mut header = Header::from_byte_slice(block).clone();
        let given_checksum = header.cksum()?;
        header.set_cksum();
        let is_header = header.cksum().is_ok_and(|checksum| checksum == given_checksum);
        let padded_bytes = header.entry_size()?.checked_next_multiple_of(BLOCK_BYTES as u64);

        header.set_uid(self.uid);
        header.set_gid(self.gid);
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());

        match padded_bytes {
            Some(bytes) if is_header => Ok(bytes),
            Some(_) | None => Err(io::Error::other("the input is not a plain tar archive")),
        }
    }
}

/// The number in `column` of the first row that has this name or id.
fn find_id(file: &str, name_or_id: &str, column: usize) -> Option<u64> {
    let matches = |row: &str, column: usize| row.split(':').nth(column) == Some(name_or_id);
    let row = file.lines().find(|row| matches(row, NAME_COLUMN) || matches(row, ID_COLUMN))?;
    row.split(':').nth(column)?.parse().ok()
}

/// Reads a text file of the container. The result is empty if the image lacks the file.
async fn read(runtime: &Runtime, details: &SpaceContainer, path: &str) -> Result<String, InsideError> {
    let request = Call::get(format!("/containers/{}/archive?path={path}", details.id));
    let Some(response) = call(WHAT, runtime.client().send(request)).await? else { return Ok(String::new()) };
    let archive = collect(WHAT, attach::output_of(response, Framing::Raw), ACCOUNTS_BYTES_MAX).await?;

    let mut text = Vec::new();
    if let Some(Ok(mut file)) = Archive::new(&archive[..]).entries().ok().and_then(|mut entries| entries.next()) {
        file.read_to_end(&mut text).map_err(|error| InsideError::cannot(WHAT, error))?;
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use futures_util::{TryStreamExt, stream};

    use super::*;

    #[test]
    fn a_user_is_found_as_the_runtime_finds_it() {
        let found = |text| Ownership::resolve(text, "dev:x:5:6::/:\n", "team:x:7:\n").map(|it| (it.uid, it.gid));
        let texts = ["dev", "5", "9", "dev:team", "9:8", "none", "dev:none"];
        assert_eq!(
            texts.map(found),
            [Some((5, 6)), Some((5, 6)), Some((9, 0)), Some((5, 7)), Some((9, 8)), None, None]
        );
    }

    #[tokio::test]
    async fn only_the_owners_change_wherever_the_archive_is_cut() {
        let files =
            [("long/".repeat(40) + "a", vec![7; 513]), ("b".to_owned(), vec![]), ("c".to_owned(), vec![0; 512])];
        let mut builder = tar::Builder::new(Vec::new());
        for (name, data) in &files {
            let mut header = Header::new_gnu();
            header.set_size(data.len() as u64);
            builder.append_data(&mut header, name, &data[..]).unwrap();
        }
        let archive = builder.into_inner().unwrap();
        for size in [1, 511, 512, 700, archive.len()] {
            let pieces: Vec<_> = archive.chunks(size).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
            let rewritten = Ownership { uid: 5, gid: 6 }.apply(stream::iter(pieces).boxed());
            let rewritten = rewritten.try_collect::<Vec<_>>().await.unwrap().concat();
            let mut found = Vec::new();
            for mut entry in Archive::new(&rewritten[..]).entries().unwrap().map(Result::unwrap) {
                assert_eq!((entry.header().uid().unwrap(), entry.header().gid().unwrap()), (5, 6));
                let mut data = Vec::new();
                entry.read_to_end(&mut data).unwrap();
                found.push((entry.path().unwrap().display().to_string(), data));
            }
            assert_eq!(found, files);
        }
    }
}
