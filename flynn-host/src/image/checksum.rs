//! The SHA-256 of archives and layers.

/// Computes a SHA-256 piece by piece. The blob store's hasher is faster, but needs a C library that only the feature `blob` links.
#[derive(Default)]
pub(super) struct Checksum {
    #[cfg(feature = "blob")]
    hasher: crate::blob::Hasher,
    #[cfg(not(feature = "blob"))]
    hasher: sha2::Sha256,
}

impl Checksum {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        #[cfg(not(feature = "blob"))]
        use sha2::Digest as _;
        self.hasher.update(bytes);
    }

    /// In hexadecimal digits.
    pub(super) fn finish(self) -> String {
        #[cfg(feature = "blob")]
        return self.hasher.finish().to_string();
        #[cfg(not(feature = "blob"))]
        hex::encode(sha2::Digest::finalize(self.hasher))
    }
}
