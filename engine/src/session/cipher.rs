//! ChaCha20-Poly1305 with Noise's nonces, from one of two libraries that give the same bytes.
//!
//! The default is pure Rust. The feature `aws-lc` selects AWS-LC, which is faster but needs a C compiler.

#[cfg(feature = "aws-lc")]
pub(super) use self::aws_lc::Cipher;
#[cfg(not(feature = "aws-lc"))]
pub(super) use self::rust_crypto::Cipher;

pub(super) const TAG_BYTES: usize = 16;

#[cfg(feature = "aws-lc")]
mod aws_lc {
    use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

    use super::TAG_BYTES;
    use crate::session::noise;

    /// "Less safe" means that the caller keeps the nonces unique.
    pub(crate) struct Cipher(LessSafeKey);

    impl Cipher {
        pub(crate) fn new(key: &[u8; 32]) -> Self {
            Self(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes")))
        }

        /// Encrypts in place, and returns the tag.
        pub(crate) fn seal(&self, counter: u64, associated: &[u8], plain: &mut [u8]) -> Option<[u8; TAG_BYTES]> {
            let tag = self.0.seal_in_place_separate_tag(nonce(counter), Aad::from(associated), plain).ok()?;
            tag.as_ref().try_into().ok()
        }

        /// Decrypts a ciphertext with its tag in place, and returns the length of the plaintext.
        pub(crate) fn open(&self, counter: u64, associated: &[u8], sealed: &mut [u8]) -> Option<usize> {
            Some(self.0.open_in_place(nonce(counter), Aad::from(associated), sealed).ok()?.len())
        }
    }

    fn nonce(counter: u64) -> Nonce {
        Nonce::assume_unique_for_key(noise::nonce(counter).into())
    }
}

#[cfg(any(test, not(feature = "aws-lc")))]
mod rust_crypto {
    use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit};

    use super::TAG_BYTES;
    use crate::session::noise::nonce;

    pub(crate) struct Cipher(ChaCha20Poly1305);

    impl Cipher {
        pub(crate) fn new(key: &[u8; 32]) -> Self {
            Self(ChaCha20Poly1305::new(key.into()))
        }

        pub(crate) fn seal(&self, counter: u64, associated: &[u8], plain: &mut [u8]) -> Option<[u8; TAG_BYTES]> {
            Some(self.0.encrypt_inout_detached(&nonce(counter), associated, plain.into()).ok()?.into())
        }

        pub(crate) fn open(&self, counter: u64, associated: &[u8], sealed: &mut [u8]) -> Option<usize> {
            let (plain, tag) = sealed.split_last_chunk_mut::<TAG_BYTES>()?;
            self.0.decrypt_inout_detached(&nonce(counter), associated, (&mut *plain).into(), (&*tag).into()).ok()?;
            Some(plain.len())
        }
    }
}

#[cfg(all(test, feature = "aws-lc"))]
mod tests {
    use super::*;

    #[test]
    fn both_libraries_seal_open_and_refuse_the_same_bytes() {
        let (fast, pure) = (aws_lc::Cipher::new(&[7; 32]), rust_crypto::Cipher::new(&[7; 32]));
        for (length, counter) in (0..600).chain([65_519]).zip([0, 1 << 32, u64::MAX].into_iter().cycle()) {
            let plain: Vec<u8> = (0..251).cycle().take(length).collect();
            let (mut one, mut other) = (plain.clone(), plain.clone());
            let tags = (fast.seal(counter, b"ab", &mut one).unwrap(), pure.seal(counter, b"ab", &mut other).unwrap());
            one.extend(tags.0);
            other.extend(tags.1);
            assert_eq!(one, other);

            assert_eq!(fast.open(counter, b"ac", &mut one.clone()), None);
            assert_eq!(pure.open(counter, b"ac", &mut other.clone()), None);
            assert_eq!(fast.open(counter, b"ab", &mut one), Some(length));
            assert_eq!(pure.open(counter, b"ab", &mut other), Some(length));
            assert!(one.starts_with(&plain) && other.starts_with(&plain));
        }
    }
}
