//! Reads the grants. A broken file keeps its last valid contents, also across a restart.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_core::catalog::ContainerPlatform;
use mesh_net::files::{read_bounded, write_atomic};
use mesh_net::telemetry::Chain;

use crate::containers::grant::{Grant, grant_path};

const COPIES_DIR: &str = "/var/lib/mesh-containers";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The installed platforms.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Grants {
    pub(super) by_platform: BTreeMap<ContainerPlatform, Grant>,
    /// The files that are broken, each with its error.
    pub(super) errors: Vec<(PathBuf, String)>,
}

impl Grants {
    pub(super) fn read(services_dir: &Path) -> Self {
        let mut grants = Self::default();
        for &platform in ContainerPlatform::ALL {
            let (path, copy) =
                (grant_path(services_dir, platform), Path::new(COPIES_DIR).join(platform.as_str()));
            if !path.exists() {
                let _absent = std::fs::remove_file(&copy);
                continue;
            }
            let last_valid = read_bounded(&copy, FILE_BYTES_MAX).unwrap_or_default();
            let read =
                read_trusted(&path).and_then(|bytes| Ok((Grant::parse(platform, &bytes)?, bytes)));
            let grant = match read {
                Ok((grant, bytes)) => {
                    if bytes != last_valid {
                        let _unsaved = std::fs::create_dir_all(COPIES_DIR)
                            .map(|()| write_atomic(&copy, &bytes));
                    }
                    grant
                }
                Err(error) => {
                    grants.errors.push((path, error));
                    Grant::parse(platform, &last_valid).unwrap_or_default()
                }
            };
            grants.by_platform.insert(platform, grant);
        }
        grants
    }
}

fn read_trusted(path: &Path) -> Result<Vec<u8>, String> {
    let path = crate::starter::trusted_path(path).map_err(|error| error.to_string())?;
    read_bounded(&path, FILE_BYTES_MAX).map_err(|error| Chain(&error).to_string())
}
