//! A folder with certificates from openssl, members with etcd's flags, and curl as their client.
//! In flags and URLs, `@0` to `@9` stand for addresses on loopback.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use synod_tests::{Block, command, new_folder, skip};

use super::{Process, run};

pub(super) const CA: &str = "basicConstraints=critical,CA:TRUE";
pub(super) const LEAF: &str = "basicConstraints=CA:FALSE";
pub(super) const HOST: &str = "subjectAltName=IP:127.0.0.1";
/// The flags for clients with TLS at `@0`.
pub(super) const HTTPS: &str = "--listen-client-urls https://@0 --cert-file host.crt --key-file host.key";

pub(super) struct Scene {
    pub(super) folder: PathBuf,
    ports: Block,
    /// The arguments of each start.
    pub(super) starts: RefCell<Vec<String>>,
}

impl Scene {
    /// It has the authority `ca`, and its certificate `host`. `None` if a tool is missing.
    pub(super) fn new(name: &str, tools: &[&str]) -> Option<Scene> {
        let is_missing = |tool: &&&str| Command::new(tool).arg("--version").output().is_err();
        if let Some(tool) = ["openssl", "curl"].iter().chain(tools).find(is_missing) {
            skip(format!("there is no {tool}"));
            return None;
        }
        let scene = Scene { folder: new_folder(name), ports: Block::claim(), starts: RefCell::default() };
        scene.issue("ca", "ca", "/CN=ca", CA);
        scene.issue("host", "ca", "/CN=host", HOST);
        Some(scene)
    }

    pub(super) fn expand(&self, text: &str) -> String {
        self.ports
            .addresses()
            .zip(0..10)
            .fold(text.into(), |text, (address, index)| text.replace(&format!("@{index}"), &address))
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.join(file), self.expand(text)).unwrap();
    }

    pub(super) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.join(file)).unwrap_or_default()
    }

    pub(super) fn run(&self, program: &str, arguments: &str) -> (bool, String) {
        let program = if program.starts_with("synod") { command(program) } else { Command::new(program) };
        run(program, &self.folder, &self.expand(arguments))
    }

    fn openssl(&self, arguments: &str) {
        let (is_done, output) = self.run("openssl", arguments);
        assert!(is_done, "openssl {arguments}: {output}");
    }

    /// Writes `NAME.key`, unless it exists, and `NAME.crt`. `more` has extensions, and options of
    /// `openssl x509` in the form `-days=1`.
    pub(super) fn issue(&self, name: &str, issuer: &str, subject: &str, more: &str) {
        let (options, extensions): (Vec<_>, Vec<_>) =
            more.split_whitespace().partition(|it| it.starts_with('-'));
        if self.read(&format!("{name}.key")).is_empty() {
            self.write(&format!("{name}.key"), &rcgen::KeyPair::generate().unwrap().serialize_pem());
        }
        self.write("extensions", &extensions.join("\n"));
        self.openssl(&format!(
            "req -new -config /dev/null -utf8 -key {name}.key -subj {subject} -out request"
        ));
        let signer = if issuer == name {
            format!("-key {name}.key")
        } else {
            format!("-CA {issuer}.crt -CAkey {issuer}.key")
        };
        let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };
        self.openssl(&format!(
            "x509 -req -in request -out {name}.crt {signer} {extensions} {}",
            options.join(" ")
        ));
    }

    /// Writes the list `crl`, which has this certificate.
    pub(super) fn revoke(&self, name: &str) {
        self.write("index", "");
        self.write(
            "ca.conf",
            "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1",
        );
        for step in [format!("-revoke {name}.crt"), "-gencrl -out crl".into()] {
            self.openssl(&format!("ca -config ca.conf -cert ca.crt -keyfile ca.key {step}"));
        }
    }

    /// Starts the member `name`. Later flags override earlier ones.
    pub(super) fn launch(&self, name: &str, flags: &str) -> Process {
        self.starts.borrow_mut().push(flags.into());
        let usual = "--listen-client-urls http://@0 --listen-peer-urls http://127.0.0.1:0";
        Process::like_etcd(&self.folder, name, &self.expand(&format!("{usual} {flags}")))
    }

    /// A new cluster of the one member `m`, once it is ready.
    pub(super) fn start(&self, flags: &str) -> Process {
        let _may_be_absent = fs::remove_dir_all(self.folder.join("m"));
        let member = self.launch("m", flags);
        member.ready();
        member
    }

    /// Starts a real etcd with these flags for TLS, but at `@1`.
    pub(super) fn start_etcd(&self, flags: &str) -> Process {
        let flags = format!(
            "{} --advertise-client-urls https://@1 --listen-peer-urls http://@2 --initial-advertise-peer-urls http://@2 \
             --initial-cluster default=http://@2",
            flags.replace("@0", "@1")
        );
        let mut etcd = Command::new("etcd");
        etcd.args(self.expand(&flags).split(' ')).current_dir(&self.folder);
        Process::start(&mut etcd, self.folder.join("etcd.log"))
    }

    /// What `look` sees of a new cluster with the `shared` flags, and of one with `more` too.
    pub(super) fn both<T>(&self, shared: &str, more: &str, look: impl Fn(&Process) -> T) -> [T; 2] {
        ["", more].map(|more| look(&self.start(&format!("{shared} {more}"))))
    }

    /// Whether a request has succeeded, and the response's headers, body and trailers.
    pub(super) fn curl(&self, arguments: &str) -> (bool, String) {
        self.run("curl", &format!("-sf -D - -m 60 --noproxy * --cacert ca.crt {arguments}"))
    }

    /// Whether `/livez` answers at this URL, which curl's flags may follow.
    pub(super) fn answers(&self, url: &str) -> bool {
        let (url, more) = url.split_once(' ').unwrap_or((url, ""));
        self.curl(&format!("{url}/livez {more}")).0
    }

    /// The answer to a JSON call at `@0`; `Null` for an error.
    pub(super) fn call(&self, path: &str, body: &str) -> Value {
        self.write("body", body);
        let (_, text) = self.curl(&format!("-d @body http://@0/v3/{path}"));
        text.rsplit("\r\n").next().unwrap().parse().unwrap_or_default()
    }

    /// The status of a gRPC call with this message; `None` if there is none.
    pub(super) fn grpc(&self, url: &str, method: &str, message: &str) -> Option<u8> {
        let (url, more) = url.split_once(' ').unwrap_or((url, ""));
        self.write("body", &format!("\0\0\0\0{}{message}", char::from(message.len() as u8)));
        let version = if url.starts_with("https") { "--http2" } else { "--http2-prior-knowledge" };
        let headers = "-H content-type:application/grpc -H te:trailers";
        let (_, text) =
            self.curl(&format!("{version} {headers} --data-binary @body {url}/etcdserverpb.{method} {more}"));
        text.split_once("grpc-status: ")?.1.lines().next()?.trim().parse().ok()
    }

    pub(super) fn range(&self, url: &str) -> Option<u8> {
        self.grpc(url, "KV/Range", "\n\x01k")
    }

    /// The token of a user whose password is `w`.
    pub(super) fn token(&self, url: &str, user: &str) -> String {
        let text =
            self.curl(&format!(r#"-d {{"name":"{user}","password":"w"}} {url}/v3/auth/authenticate"#)).1;
        text.split(r#""token":""#).nth(1).unwrap().split('"').next().unwrap().into()
    }

    /// Adds root with the password `w`, and switches logins on.
    pub(super) fn switch_logins_on(&self, url: &str) {
        for (method, message) in [
            ("UserAdd", "\n\x04root\x12\x01w"),
            ("UserGrantRole", "\n\x04root\x12\x04root"),
            ("AuthEnable", ""),
        ] {
            assert_eq!(self.grpc(url, &format!("Auth/{method}"), message), Some(0), "{method}");
        }
    }
}

/// A URL with curl's flags for showing this certificate.
pub(super) fn showing(url: &str, name: &str) -> String {
    format!("{url} --cert {name}.crt --key {name}.key")
}

impl Drop for Scene {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            fs::remove_dir_all(&self.folder).unwrap();
        }
    }
}
