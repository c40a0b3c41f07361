// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package child

import (
	"regexp"
	"strings"
)

// secretName matches the names of variables that may hold credentials, or lead to them.
var secretName = regexp.MustCompile(
	`(?i)TOKEN(_|$)|SECRET|PASSW|PASSPHRASE|CREDENTIAL|KEYS?(_|$)|(^|_)(AUTH|PASS|COOKIE)(_|$)|^KUBECONFIG$`)

// urlWithUser matches a URL with a user name or a password, such as that of a proxy.
var urlWithUser = regexp.MustCompile(`://[^/\s]*@`)

// MayHoldSecret reports whether an environment variable must be kept from a process that computes for clients.
func MayHoldSecret(name, value string) bool {
	return strings.HasPrefix(name, "DISTORCH_") || secretName.MatchString(name) || urlWithUser.MatchString(value)
}
