//! Takes an order from whatever state it has at the CA to a stored certificate (RFC 8555 §7.4).

use std::time::Duration;

use futures_util::FutureExt;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order,
    OrderStatus,
};
use mesh_core::policy::AcmeChallenge;
use mesh_core::secret::{PendingChallenge, SecretValue};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use super::error::AcmeError;
use super::lease::Lease;
use super::site::{AcmeSite, OpenOrder};
use super::transport::Transport;
use super::{account, dns, plan, renewal_info};
use crate::gateway::GatewayDeps;
use crate::gateway::secret_store::SecretStore;

/// The first and the longest pause between two polls, unless the CA asks for more.
const POLL_FIRST: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(5);

/// The most names that one attempt leaves out.
const FAILED_NAMES_MAX: usize = 16;

/// Obtains and stores the site's certificate. If some names fail, it may store one for the others,
/// and still returns the failure.
pub(super) async fn complete(
    deps: &GatewayDeps, site: &AcmeSite, transport: &Transport,
    lease: &mut Lease<'_, impl SecretStore>,
) -> Result<(), AcmeError> {
    let account = lease.hold(account::open(site, transport)).await?;
    let Err(failure) = obtain(deps, site, (&account, transport), lease).await else {
        return Ok(());
    };
    let (mut part, mut failed) = (site.clone(), failure.failed_host(site.wanted.hosts.iter()));
    for _ in 0..FAILED_NAMES_MAX {
        let is_smaller = failed.is_some_and(|host| part.wanted.hosts.remove(&host));
        if !is_smaller || !plan::should_order_part(site, &part.wanted.hosts, (deps.clock)()) {
            break;
        }
        match obtain(deps, &part, (&account, transport), lease).await {
            Ok(()) => {
                tracing::info!(site = %site.name, "stored a certificate without the names that failed");
                let record = &mut lease.state.record;
                (record.issued, record.issued_at, record.open) =
                    (Some(part.wanted), (deps.clock)(), None);
                break;
            }
            Err(error @ AcmeError::LeaseLost) => return Err(error),
            Err(error) => failed = error.failed_host(part.wanted.hosts.iter()),
        }
    }
    Err(failure)
}

/// Places or resumes the order for `site.wanted`, and stores its certificate.
async fn obtain(
    deps: &GatewayDeps, site: &AcmeSite, (account, transport): (&Account, &Transport),
    lease: &mut Lease<'_, impl SecretStore>,
) -> Result<(), AcmeError> {
    let command =
        site.wanted.uses_dns.then(|| deps.dns_command.as_deref().ok_or(AcmeError::NoDnsCommand));
    let command = command.transpose()?;
    let (mut order, open) = resume_or_place(site, account, lease).await?;
    let (key, kind) = (KeyPair::try_from(open.key.0.as_slice())?, &challenge_type(&open));
    if order.state().status == OrderStatus::Pending {
        let challenges = lease.hold(list_challenges(&mut order, kind)).await?;
        if let Some(command) = command {
            let validating = async {
                dns::present(command, &challenges).await?;
                tokio::time::sleep(site.dns_wait).await;
                validate(&mut order, kind, transport).await
            };
            let validated = lease.hold(validating).await;
            // The next holder of the lease needs the same records.
            if let Err(error @ AcmeError::LeaseLost) = validated {
                return Err(error);
            }
            validated.and(
                lease.hold(dns::clean_up(command, &challenges).map(Ok::<_, AcmeError>)).await,
            )?;
        } else {
            lease.publish(challenges).await?;
            lease.hold(validate(&mut order, kind, transport)).await?;
        }
    }
    if order.state().status == OrderStatus::Ready {
        let mut params = CertificateParams::new(Vec::from_iter(open.spec.hosts))?;
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&key)?;
        lease.hold(order.finalize_csr(request.der())).await?;
    }
    lease.hold(poll_while(&mut order, OrderStatus::Processing, transport)).await?;
    if order.state().status == OrderStatus::Invalid {
        let reason = lease.hold(explain_invalid(&mut order, kind)).await?;
        lease.state.record.open = None;
        return Err(reason);
    }
    let chain = lease.hold(order.certificate()).await?;
    let chain = chain.ok_or(instant_acme::Error::Str("the order has no certificate"))?;
    lease.store_certificate(format!("{}\n{}", chain.trim_end(), key.serialize_pem())).await
}

async fn resume_or_place(
    site: &AcmeSite, account: &Account, lease: &mut Lease<'_, impl SecretStore>,
) -> Result<(Order, OpenOrder), AcmeError> {
    let is_wanted = |open: &OpenOrder| {
        open.spec.is_same_certificate(&site.wanted)
            && (open.spec.challenge, open.spec.uses_dns)
                == (site.wanted.challenge, site.wanted.uses_dns)
    };
    if let Some(open) = lease.state.record.open.clone().filter(is_wanted) {
        match lease.hold(account.order(open.url.clone())).await {
            Ok(order) => return Ok((order, open)),
            Err(error) if error.is_gone() => {}
            Err(error) => return Err(error),
        }
    }
    lease.state.record.open = None;
    let challenge = plan::choose_challenge(site)?;
    let key = SecretValue(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_der());
    let order = lease.hold(place(site, account)).await?;
    let open = OpenOrder { spec: site.wanted.clone(), url: order.url().to_owned(), challenge, key };
    lease.state.record.open = Some(open.clone());
    lease.save().await?;
    Ok((order, open))
}

async fn place(site: &AcmeSite, account: &Account) -> Result<Order, instant_acme::Error> {
    let names: Vec<_> = site.wanted.hosts.iter().cloned().map(Identifier::Dns).collect();
    let issued = site.order.record.issued.as_ref();
    let is_renewal = issued.is_some_and(|issued| issued.is_same_certificate(&site.wanted));
    if let Some(previous) = renewal_info::certificate_id(site).filter(|_| is_renewal) {
        // A CA may exempt a replacement from its rate limits, or refuse the field (RFC 9773 §5).
        match account.new_order(&NewOrder::new(&names).replaces(previous)).await {
            Ok(order) => return Ok(order),
            Err(error) => tracing::debug!(site = %site.name, %error, "ordering without `replaces`"),
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

async fn list_challenges(
    order: &mut Order, kind: &ChallengeType,
) -> Result<Vec<PendingChallenge>, AcmeError> {
    let (mut authorizations, mut pending) = (order.authorizations(), Vec::new());
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let host = authorization.identifier().to_string();
        let Some(challenge) = authorization.challenge(kind.clone()) else {
            return Err(AcmeError::ChallengeNotOffered(host));
        };
        let key_authorization = challenge.key_authorization().as_str().to_owned();
        pending.push(PendingChallenge { host, token: challenge.token.clone(), key_authorization });
    }
    Ok(pending)
}

async fn validate(
    order: &mut Order, kind: &ChallengeType, transport: &Transport,
) -> Result<(), AcmeError> {
    request_validation(order, kind).await?;
    poll_while(order, OrderStatus::Pending, transport).await
}

async fn request_validation(order: &mut Order, kind: &ChallengeType) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(kind.clone())
            && challenge.status == ChallengeStatus::Pending
            && let Err(error) = challenge.set_ready().await
        {
            // The error is only a symptom if a validation has already decided the order.
            let is_decided = order.refresh().await?.status != OrderStatus::Pending;
            return if is_decided { Ok(()) } else { Err(error.into()) };
        }
    }
    Ok(())
}

async fn poll_while(
    order: &mut Order, status: OrderStatus, transport: &Transport,
) -> Result<(), AcmeError> {
    let mut pause = POLL_FIRST;
    while order.state().status == status {
        tokio::time::sleep(pause.max(transport.retry_after())).await;
        pause = (pause * 2).min(POLL_MAX);
        order.refresh().await?;
    }
    Ok(())
}

/// Returns the most specific reason why `order` is invalid.
async fn explain_invalid(order: &mut Order, kind: &ChallengeType) -> Result<AcmeError, AcmeError> {
    let check = match kind {
        ChallengeType::Dns01 => {
            "that acme_dns_command writes to its zone, and that dns_wait is long enough"
        }
        ChallengeType::TlsAlpn01 => {
            "that the name resolves to the gateway and that port 443 is open"
        }
        _ => "that the name resolves to the gateway and that port 80 is open",
    };
    let mut authorizations = order.authorizations();
    while let Some(Ok(authorization)) = authorizations.next().await {
        if let Some(problem) = authorization.challenges.iter().find_map(|one| one.error.as_ref()) {
            let host = authorization.identifier().to_string();
            let detail = problem.detail.clone().unwrap_or_else(|| problem.to_string());
            return Ok(AcmeError::Validation { host, check, detail });
        }
    }
    let problem = order.state().error.as_ref().map(ToString::to_string);
    Ok(AcmeError::InvalidOrder(problem.unwrap_or_else(|| "it may have expired".to_owned())))
}

fn challenge_type(open: &OpenOrder) -> ChallengeType {
    match open.challenge {
        _ if open.spec.uses_dns => ChallengeType::Dns01,
        AcmeChallenge::Http01 => ChallengeType::Http01,
        AcmeChallenge::TlsAlpn01 => ChallengeType::TlsAlpn01,
    }
}
