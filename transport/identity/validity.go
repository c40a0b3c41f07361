// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto/x509"
	"errors"
	"time"
)

// ClockConflict describes a certificate that is not valid at a machine's time. Certificates last for years, so the
// cause is a wrong clock, either of that machine now or of the issuer then.
type ClockConflict struct {
	Now    time.Time
	Issued time.Time // by the issuer's clock
}

// CheckValidity returns the conflict of the first certificate that is not valid at now, or nil.
func CheckValidity(now time.Time, certs ...*x509.Certificate) *ClockConflict {
	for _, cert := range certs {
		if now.Before(cert.NotBefore) || now.After(cert.NotAfter) {
			return &ClockConflict{Now: now, Issued: cert.NotBefore.Add(backDate)}
		}
	}
	return nil
}

// CheckValidity returns the conflict of the credentials' CA or own certificate, or nil.
func (c *Credentials) CheckValidity(now time.Time) *ClockConflict {
	return CheckValidity(now, c.ca, c.cert.Load())
}

// FindClockConflict returns the conflict for which a handshake refused the peer's certificate, or nil.
func FindClockConflict(err error, now time.Time) *ClockConflict {
	invalid, ok := errors.AsType[x509.CertificateInvalidError](err)
	if !ok || invalid.Reason != x509.Expired {
		return nil
	}
	return CheckValidity(now, invalid.Cert)
}

// isPremature reports whether the own certificate is not valid yet although its CA is. The clock was then ahead when
// the certificate was issued, or is behind now. A new certificate helps in both cases.
func (c *Credentials) isPremature(now time.Time) bool {
	return now.Before(c.cert.Load().NotBefore) && !now.Before(c.ca.NotBefore)
}
