//! Numbered frames, each with a checksum or encrypted. The tag covers the file's header and the frame's position.
//!
//! ```text
//! header: MAGIC | FORMAT | 1 if encrypted, else 0 | salt, if encrypted
//! frame:  length (4 bytes) | payload | checksum or authentication tag
//! ```

use std::io::{Read, Write};

use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{ChaCha20Poly1305, KeyInit};

use super::error::BackupError;
use crate::accounts::Secret;
use crate::unicode::prepared_password;

pub(super) const FRAME_BYTES_MAX: usize = 1 << 30;
const MAGIC: &[u8] = b"knot-backup";
const FORMAT: u8 = 1;
const SALT_BYTES: usize = 16;
/// The cost of argon2 is part of the format. It follows the second recommendation of RFC 9106.
const ARGON2_MEMORY_KIB: u32 = 64 << 10;
const ARGON2_PASSES: u32 = 3;
const ARGON2_LANES: u32 = 4;

/// The inputs from which argon2id derives a backup's key.
#[derive(Debug)]
pub struct Encryption {
    /// Normalized as passwords are.
    pub passphrase: Secret,
    /// Must be random for each file, because nonces count from zero.
    pub salt: [u8; SALT_BYTES],
}

pub(super) struct FrameWriter<'a> {
    to: &'a mut dyn Write,
    seal: Seal,
}

impl<'a> FrameWriter<'a> {
    pub(super) fn new(to: &'a mut dyn Write, encryption: Option<Encryption>) -> Result<Self, BackupError> {
        let seal = Seal::new(encryption)?;
        to.write_all(&seal.header).map_err(BackupError::Write)?;
        Ok(Self { to, seal })
    }

    pub(super) fn write(&mut self, frame: Vec<u8>) -> Result<(), BackupError> {
        let sealed = self.seal.seal(frame);
        let length = u32::try_from(sealed.len()).expect("a frame is at most FRAME_BYTES_MAX").to_be_bytes();
        self.to.write_all(&length).and_then(|()| self.to.write_all(&sealed)).map_err(BackupError::Write)
    }
}

pub(super) struct FrameReader<'a> {
    from: Box<dyn Read + 'a>,
    seal: Seal,
    /// The number of bytes read so far.
    pub(super) position: u64,
}

impl<'a> FrameReader<'a> {
    pub(super) fn new(
        from: Box<dyn Read + 'a>,
        passphrase: &mut dyn FnMut() -> Option<Secret>,
    ) -> Result<Self, BackupError> {
        let mut reader = Self { from, seal: Seal::new(None)?, position: 0 };
        if reader.take(MAGIC.len())? != MAGIC {
            return Err(BackupError::NotABackup);
        }

        match reader.array()? {
            [FORMAT, 0] => {}
            [FORMAT, 1] => {
                let salt = reader.array()?;
                let passphrase = passphrase().ok_or(BackupError::Encrypted)?;
                reader.seal = Seal::new(Some(Encryption { passphrase, salt }))?;
            }
            [FORMAT, _] => return Err(reader.damaged()),
            [format, _] => return Err(BackupError::Version(format)),
        }
        Ok(reader)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.seal.cipher.is_some()
    }

    pub(super) fn read(&mut self) -> Result<Vec<u8>, BackupError> {
        let length = u32::from_be_bytes(self.array()?) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(self.damaged());
        }

        let sealed = self.take(length)?;
        if sealed.len() < length {
            return Err(BackupError::Truncated(self.position));
        }

        // Once a frame has decrypted, the key is known to be right, and a failure must be damage.
        let tests_key = self.is_encrypted() && self.seal.frames == 0;
        self.seal.open(sealed).ok_or_else(|| if tests_key { BackupError::WrongPassphrase } else { self.damaged() })
    }

    pub(super) fn expect_end(&mut self) -> Result<(), BackupError> {
        if self.take(1)?.is_empty() { Ok(()) } else { Err(self.damaged()) }
    }

    pub(super) fn damaged(&self) -> BackupError {
        BackupError::Damaged(self.position)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], BackupError> {
        self.take(N)?.try_into().map_err(|_| BackupError::Truncated(self.position))
    }

    /// Reads `bytes_max` bytes, or fewer if the input ends.
    fn take(&mut self, bytes_max: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        self.from.by_ref().take(bytes_max as u64).read_to_end(&mut bytes).map_err(BackupError::Read)?;
        self.position += bytes.len() as u64;
        Ok(bytes)
    }
}

/// Protects or verifies the frames of one file, in order. Without a cipher, it uses checksums.
struct Seal {
    header: Vec<u8>,
    cipher: Option<ChaCha20Poly1305>,
    /// The number of frames so far, which is the nonce of the next one.
    frames: u64,
}

impl Seal {
    fn new(encryption: Option<Encryption>) -> Result<Self, BackupError> {
        let mut header = [MAGIC, &[FORMAT, encryption.is_some().into()]].concat();
        let Some(Encryption { passphrase, salt }) = encryption else {
            return Ok(Self { header, cipher: None, frames: 0 });
        };
        header.extend(salt);

        let params = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, None)?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let mut key = [0; 32];
        argon2.hash_password_into(prepared_password(passphrase.reveal()).as_bytes(), &salt, &mut key)?;
        Ok(Self { header, cipher: Some(ChaCha20Poly1305::new(&key.into())), frames: 0 })
    }

    fn seal(&mut self, mut frame: Vec<u8>) -> Vec<u8> {
        let nonce = self.next_nonce();
        if let Some(cipher) = &self.cipher {
            let sealed = cipher.encrypt(&nonce.into(), Payload { msg: &frame, aad: &self.header });
            return sealed.expect("a frame is at most FRAME_BYTES_MAX");
        }
        frame.extend(self.checksum(&nonce, &frame).as_bytes());
        frame
    }

    fn open(&mut self, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = self.next_nonce();
        if let Some(cipher) = &self.cipher {
            return cipher.decrypt(&nonce.into(), Payload { msg: &sealed, aad: &self.header }).ok();
        }
        let checksum = sealed.split_off(sealed.len().checked_sub(blake3::OUT_LEN)?);
        (self.checksum(&nonce, &sealed) == checksum[..]).then_some(sealed)
    }

    fn checksum(&self, nonce: &[u8], frame: &[u8]) -> blake3::Hash {
        blake3::Hasher::new().update(&self.header).update(nonce).update(frame).finalize()
    }

    fn next_nonce(&mut self) -> [u8; 12] {
        let [_, _, _, _, nonce @ ..] = u128::from(self.frames).to_be_bytes();
        self.frames += 1;
        nonce
    }
}
