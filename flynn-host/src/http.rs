//! The host API, in the shape of the original's, and its client.
//!
//! | Route | |
//! |---|---|
//! | `GET /host/jobs[?active=true]` | a map of ids to [`ActiveJob`]s; as an event stream, every [`JobEvent`] |
//! | `GET /host/jobs/<id>` | one [`ActiveJob`]; as an event stream, its [`JobEvent`]s |
//! | `DELETE /host/jobs/<id>` | stops it |
//! | `PUT /host/jobs/<id>/signal/<n>` | signals it |
//! | `GET /host/jobs/<id>/log?lines=&follow=&streams=&texts=&since_micros=&before_micros=` | its log, a [`LogEntry`] per line |
//! | `GET /host/volumes/<owner>/<name>` | what the volume holds, as a tar archive; `PUT` replaces it by one, `DELETE` removes it |
//! | `GET /host/volumes/<owner>/<name>/directory` | `true` if the volume is there; `PUT` makes it, unless it is |
//! | `PUT /host/images/<sha256>` | keeps an image's archive, so that jobs need not fetch it |
//! | `GET /host/status` | [`HostStatus`] |
//! | `POST /attach` | becomes an [attach](crate::attach) connection |
//! | `POST /host/jobs/<id>/exec` | runs the command of an [`ExecBody`] in it, and becomes an attach connection to that |
//! | `GET /.well-known/status` | health; needs no key |
//!
//! Ids are `<host>-<job>`; the job's own id alone is understood as well.

mod client;
mod server;
mod wire;

pub use client::{Client, LogQuery};
pub use server::router;
pub use wire::{
    ActiveJob, AttachBody, ExecBody, HostStatus, JobEvent, LogEntry, WireCheck, WireConfig,
    WireJob, WirePort, WireService,
};
