// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package localpage

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"maps"
	"sync"
	"time"
)

const linkLifetime = 2 * time.Minute

// access exchanges the codes of one-time links for the token, which lasts as long as the process.
type access struct {
	token string

	mu       sync.Mutex
	expiries map[[sha256.Size]byte]time.Time // by hashed code, so that a lookup's duration reveals no code
}

func newAccess() *access {
	return &access{token: rand.Text(), expiries: map[[sha256.Size]byte]time.Time{}}
}

func (a *access) createCode(now time.Time) string {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.expiries, func(_ [sha256.Size]byte, expiry time.Time) bool { return !now.Before(expiry) })
	code := rand.Text()
	a.expiries[sha256.Sum256([]byte(code))] = now.Add(linkLifetime)
	return code
}

func (a *access) redeemCode(code string, now time.Time) (token string, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	key := sha256.Sum256([]byte(code))
	if !now.Before(a.expiries[key]) {
		return "", false
	}
	delete(a.expiries, key)
	return a.token, true
}

func (a *access) isToken(token string) bool {
	return subtle.ConstantTimeCompare([]byte(token), []byte(a.token)) == 1
}
