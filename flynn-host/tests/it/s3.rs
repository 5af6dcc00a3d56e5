//! The contract of blob stores, in a bucket.
//!
//! The server of S3 takes no write in its first 20 seconds. Tests start in the order of their names, so under this name only one
//! test of `drains` waits for that, and not these on all threads.

flynn_host::blob_store_conformance!(crate::blobs::in_s3());
