//! Gzip that spends no time on data that is compressed already, such as pictures, jars and wheels.

use std::io::{self, Write};

use flate2::{Compression, write::GzEncoder};

/// Writes each block as a gzip member of its own: compressed, or stored if a sample shows that compressing gains nothing.
pub(super) struct Gzip<W> {
    inner: W,
    block: Vec<u8>,
}

impl<W: Write> Gzip<W> {
    pub(super) fn new(inner: W) -> Self {
        let block = Vec::with_capacity(BLOCK);
        Self { inner, block }
    }

    pub(super) fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        Ok(self.inner)
    }
}

impl<W: Write> Write for Gzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK {
            self.flush()?;
        }
        let taken = bytes.len().min(BLOCK - self.block.len());
        self.block.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let pieces = self.block.chunks(BLOCK / 16);
        let pieces: Vec<_> = pieces.map(|it| &it[..it.len().min(2048)]).collect();
        let sample = pieces.concat();
        let level = match member(&sample, Compression::fast(), Vec::new())?.len() < sample.len() {
            true => Compression::fast(),
            false => Compression::none(),
        };
        member(&self.block, level, &mut self.inner)?;
        self.block.clear();
        self.inner.flush()
    }
}

fn member<W: Write>(bytes: &[u8], level: Compression, to: W) -> io::Result<W> {
    let mut encoder = GzEncoder::new(to, level);
    encoder.write_all(bytes)?;
    encoder.finish()
}

const BLOCK: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::blob::Digest;

    #[test]
    fn text_after_noise_is_compressed_and_all_is_read_back() {
        let digests = (0..50_000_u32).map(|n| Digest::of(&n.to_le_bytes()).to_string());
        let noise: Vec<u8> = digests.flat_map(|it| hex::decode(it).unwrap()).collect();
        let all = [&noise[..], "some text. ".repeat(200_000).as_bytes()].concat();
        let mut gzip = Gzip::new(Vec::new());
        gzip.write_all(&all).unwrap();
        let packed = gzip.finish().unwrap();
        assert!(packed.len() < noise.len() + 100_000, "{}", packed.len());
        let mut read = Vec::new();
        let mut decoder = flate2::read::MultiGzDecoder::new(&packed[..]);
        decoder.read_to_end(&mut read).unwrap();
        assert!(read == all);
    }
}
