// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	maxRedirects = 10
	// maxRetryAfter limits the wait that a server can ask for.
	maxRetryAfter = time.Hour
)

// checkRedirect keeps the access token from every host but the first. Go would send it to subdomains,
// where storage servers refuse a request that has both a signed URL and a token.
func checkRedirect(next *http.Request, via []*http.Request) error {
	if len(via) >= maxRedirects {
		return errors.New("too many redirects")
	}
	first := via[0].URL
	if !strings.EqualFold(next.URL.Host, first.Host) || first.Scheme == "https" && next.URL.Scheme != "https" {
		next.Header.Del("Authorization")
	}
	return nil
}

// checkSecureRedirect refuses a redirect to an address without TLS, before its request is sent.
func checkSecureRedirect(next *http.Request, via []*http.Request) error {
	if next.URL.Scheme != "https" {
		return errors.New("it redirects to an address without https")
	}
	return checkRedirect(next, via)
}

// isRateLimited also recognises GitHub's form, which has the status 403.
func isRateLimited(resp *http.Response) bool {
	return resp.StatusCode == http.StatusTooManyRequests ||
		resp.StatusCode == http.StatusForbidden && resp.Header.Get("X-RateLimit-Remaining") == "0"
}

// isWebPage reports whether a response is a login page or an error message instead of a model. It also
// looks at the first bytes, because some servers declare every file as HTML. The body stays complete.
func isWebPage(resp *http.Response) bool {
	declared := strings.ToLower(resp.Header.Get("Content-Type"))
	if !strings.Contains(declared, "html") && !strings.Contains(declared, "json") {
		return false
	}
	body := bufio.NewReader(resp.Body)
	start, _ := body.Peek(512) // a read error is returned again by the next read
	resp.Body = struct {
		io.Reader
		io.Closer
	}{body, resp.Body}
	return strings.HasPrefix(http.DetectContentType(start), "text/")
}

// retryAfterError is a response whose Retry-After header names the time of the next attempt.
type retryAfterError struct {
	err   error
	until time.Time
}

func (e *retryAfterError) Error() string {
	return fmt.Sprintf("%v; it asks for no request before %s", e.err, e.until.Format(time.TimeOnly))
}

func (e *retryAfterError) Unwrap() error { return e.err }

// withRetryAfter adds the wait of a Retry-After header, in seconds or as a date, to err.
func withRetryAfter(err error, header string, now time.Time) error {
	var wait time.Duration
	if seconds, bad := strconv.ParseUint(header, 10, 32); bad == nil {
		wait = time.Duration(seconds) * time.Second
	} else if date, bad := http.ParseTime(header); bad == nil {
		wait = date.Sub(now)
	}
	if wait <= 0 {
		return err
	}
	return &retryAfterError{err, now.Add(min(wait, maxRetryAfter))}
}
