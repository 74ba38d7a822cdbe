//! The settings of an S3 client, from the options, the environment and the AWS files.
//!
//! # Invariants
//!
//! * Without keys or a web identity, the library would ask a metadata service. No client is built
//!   then, unless `--instance-credentials` allows it.
//! * Plain HTTP is used only for an endpoint that begins with `http://`.

mod config_file;

use super::Server;
use super::uploads::Uploads;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use outrider_util::text;
use std::collections::BTreeMap;
use std::time::Duration;

/// Settings by their names in the environment, such as `AWS_REGION`.
type Settings = BTreeMap<String, String>;

const KEYS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// The first that is set counts.
pub(super) const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// The clients, and the strings that no message may contain.
type Clients = (Box<dyn ObjectStore>, Uploads, Vec<String>);

pub(super) fn open(bucket: &str, options: &Server) -> Result<Clients, String> {
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let mut settings: Settings = environment.collect();
    settings.extend(options.endpoint.clone().map(|url| (ENDPOINTS[0].into(), url)));
    let settings = with_profile(settings, &|path| Ok(text::decode(&std::fs::read(path)?)))?;
    let endpoint = check(&settings, options)?;
    let mut client = ClientOptions::new().with_timeout_disabled();
    if let Some(path) = settings.get("AWS_CA_BUNDLE") {
        let pem = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
        let found = Certificate::from_pem_bundle(&pem).map_err(|error| format!("{path}: {error}"));
        client = found?.into_iter().fold(client, ClientOptions::with_root_certificate);
    }
    let mut builder =
        AmazonS3Builder::new().with_client_options(client).with_disable_bulk_delete(true);
    for (name, value) in &settings {
        match name.to_ascii_lowercase().parse() {
            Ok(Key::Endpoint | Key::S3Endpoint) | Err(_) => {}
            Ok(key) => builder = builder.with_config(key, value),
        }
    }
    builder = builder.with_allow_http(endpoint.is_some_and(|url| url.starts_with("http://")));
    // The agent repeats what fails, and reports it meanwhile.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(10),
        ..Default::default()
    };
    builder = endpoint.into_iter().fold(builder, AmazonS3Builder::with_endpoint);
    builder = builder.with_bucket_name(bucket);
    let secrets: Vec<String> = KEYS.iter().filter_map(|key| settings.get(*key).cloned()).collect();
    let build = |builder: AmazonS3Builder| {
        let store = builder.build().map(Box::new);
        store.map_err(|error| super::without_secrets(&error.to_string(), &secrets))
    };
    let once = build(builder.clone().with_retry(RetryConfig { max_retries: 0, ..retry.clone() }))?;
    // It covers the time until a reply begins, and then each pause in it.
    let timeout = humantime::format_duration(options.request_timeout).to_string();
    let builder = builder.with_config(Key::Client(ClientConfigKey::ReadTimeout), timeout);
    Ok((build(builder.with_retry(retry))?, Uploads::new(once, options.request_timeout), secrets))
}

/// Checks that there are credentials, and returns the endpoint.
fn check<'s>(settings: &'s Settings, options: &'s Server) -> Result<Option<&'s String>, String> {
    let has = |names: &[&str]| names.iter().all(|name| settings.contains_key(*name));
    let has_identity = has(&["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"]);
    if !has(&KEYS[..2]) && !has_identity && !options.instance_credentials {
        return Err("no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, write \
                    ~/.aws/credentials, or add --instance-credentials"
            .into());
    }
    let is_token = |value: &String| value.bytes().all(|byte| byte.is_ascii_graphic());
    let in_headers = [KEYS[0], KEYS[2], "AWS_REGION", "AWS_DEFAULT_REGION"];
    if let Some(name) = in_headers.iter().find(|name| !settings.get(**name).is_none_or(is_token)) {
        return Err(format!("{name} has a space or a special character; correct it"));
    }
    let endpoint =
        options.endpoint.as_ref().or(ENDPOINTS.iter().find_map(|name| settings.get(*name)));
    let is_url = |url: &String| {
        (url.starts_with("http://") || url.starts_with("https://"))
            && is_token(url)
            && !url.contains(['@', '?', '#', '<', '>', '`'])
            && reqwest::Url::parse(url).is_ok()
    };
    match endpoint.is_none_or(is_url) {
        true => Ok(endpoint),
        false => Err("the endpoint must be http://HOST or https://HOST, without a user".into()),
    }
}

/// The environment's settings, and the profile's where the environment has none.
fn with_profile(
    mut settings: Settings,
    read: &dyn Fn(&str) -> std::io::Result<String>,
) -> Result<Settings, String> {
    let home = settings.remove("HOME").unwrap_or_else(|| "/root".into());
    settings.retain(|name, value| name.starts_with("AWS_") && !value.is_empty());
    let profile = settings.get("AWS_PROFILE").cloned().unwrap_or_else(|| "default".into());
    let files = [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")];
    let has_endpoint = ENDPOINTS.iter().any(|name| settings.contains_key(*name));
    let mut is_known = profile == "default";
    for (variable, file) in files {
        let named = settings.get(variable).cloned();
        let path = named.clone().unwrap_or_else(|| format!("{home}/.aws/{file}"));
        let text = match read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && named.is_none() => {
                continue;
            }
            text => text.map_err(|error| format!("{path}: {error}"))?,
        };
        // The parts of a credential must come from one place.
        let has_keys = KEYS[..2].iter().any(|key| settings.contains_key(*key));
        let has_region = settings.contains_key("AWS_DEFAULT_REGION");
        let section =
            |name: &str| config_file::section(&text, name).map_err(|why| format!("{path}, {why}"));
        let pairs = section(&profile)?;
        is_known |= !pairs.is_empty();
        if let Some((_, name)) = pairs.iter().find(|(name, _)| *name == "services" && !has_endpoint)
        {
            let services = section(&format!("services {name}"))?;
            if services.is_empty() {
                return Err(format!("{path} has no section [services {name}]; correct it"));
            }
            let url = services.into_iter().find(|(name, _)| name == "endpoint_url");
            settings.extend(url.map(|(_, url)| (ENDPOINTS[0].into(), url)));
        }
        for (name, value) in pairs {
            let name = format!("AWS_{}", name.trim_start_matches("aws_").to_ascii_uppercase());
            let is_wanted = match name.as_str() {
                "AWS_REGION" => !has_region,
                "AWS_ENDPOINT_URL" | "AWS_CA_BUNDLE" => true,
                name => KEYS.contains(&name) && !has_keys,
            };
            if is_wanted && !value.is_empty() {
                settings.entry(name).or_insert(value);
            }
        }
    }
    // Otherwise the data would go to Amazon by mistake.
    match is_known || has_endpoint {
        true => Ok(settings),
        false => Err(format!("no AWS file has the profile {profile}; correct AWS_PROFILE")),
    }
}

#[cfg(test)]
mod tests {
    use super::{Server, Settings, check, with_profile};

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn environment_goes_before_the_profile_and_keys_are_not_mixed() {
        let read = |path: &str| match path {
            "/h/.aws/credentials" => Ok("[default]\naws_access_key_id=no\n[b]\n\
                 aws_access_key_id = id\naws_secret_access_key = s=\naws_session_token=t"
                .to_owned()),
            _ => Ok("[profile b]\nregion = north\n# region = south".to_owned()),
        };
        let base = [("HOME", "/h"), ("AWS_PROFILE", "b")];
        let found = with_profile(settings(&base), &read).unwrap();
        assert_eq!(found["AWS_ACCESS_KEY_ID"], "id");
        assert_eq!(found["AWS_SECRET_ACCESS_KEY"], "s=");
        assert_eq!(found["AWS_REGION"], "north");
        let own = [base[0], base[1], ("AWS_ACCESS_KEY_ID", "mine")];
        let found = with_profile(settings(&own), &read).unwrap();
        assert_eq!(found["AWS_ACCESS_KEY_ID"], "mine");
        assert!(!found.contains_key("AWS_SESSION_TOKEN"));
    }

    #[test]
    fn services_give_the_endpoint_and_unknown_sections_are_refused() {
        let read = |_: &str| {
            Ok("[profile a]\nservices = own\n[profile b]\nservices = none\n[services own]\n\
                sts =\n  endpoint_url = http://127.0.0.1:1\n\
                s3 =\n  endpoint_url = http://127.0.0.1:2"
                .to_owned())
        };
        let found = |profile| with_profile(settings(&[("AWS_PROFILE", profile)]), &read);
        assert_eq!(found("a").unwrap()["AWS_ENDPOINT_URL_S3"], "http://127.0.0.1:2");
        assert!(found("b").unwrap_err().contains("[services none]"));
        assert!(found("c").unwrap_err().contains("correct AWS_PROFILE"));
        let named = [("AWS_PROFILE", "c"), ("AWS_ENDPOINT_URL", "http://127.0.0.1:3")];
        assert!(with_profile(settings(&named), &read).is_ok());
    }

    /// Only the settings are checked. No client is built.
    #[test]
    fn missing_keys_and_endpoints_with_passwords_are_refused() {
        let options = |endpoint: &str| Server {
            endpoint: Some(endpoint.to_owned()),
            instance_credentials: false,
            request_timeout: std::time::Duration::ZERO,
        };
        let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        assert!(check(&settings(&keys), &options("http://127.0.0.1:1")).is_ok());
        let error = check(&settings(&keys[..1]), &options("http://127.0.0.1:1")).unwrap_err();
        assert!(error.contains("no credentials"));
        let error = check(&settings(&keys), &options("http://a:word@127.0.0.1:1")).unwrap_err();
        assert!(!error.contains("word"));
    }
}
