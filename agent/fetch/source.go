// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/distorch/distorch/internal/base/network"
)

// silence is how long a server may send nothing before the connection counts as broken.
const silence = time.Minute

// source is a model's bytes from some place on.
type source struct {
	io.Reader
	from, total int64 // total 0: not known
	end         func() error
}

var (
	// ErrNotFound is the cause of an error for a file that the server does not have.
	ErrNotFound = errors.New("404 Not Found")
	// ErrRateLimited is the cause of an error for a request beyond the server's rate limit.
	ErrRateLimited = errors.New("its rate limit is reached")
)

// downloader holds the rules of a download.
type downloader struct {
	client      *http.Client
	acceptsText bool // otherwise HTML and JSON count as a login page
}

// Open starts the download of a file or of an API's answer, whose digest is not known. Only TLS protects it, so it
// follows redirects only to https. It uses the proxies and the timeout of Fetch.
func Open(ctx context.Context, url string, scope Scope) (io.ReadCloser, error) {
	client := &http.Client{Transport: newTransport(), CheckRedirect: checkSecureRedirect}
	if scope == PublicHosts {
		client.Transport = publicTransport{newTransport(), net.DefaultResolver.LookupNetIP}
	}
	in, err := downloader{client: client, acceptsText: true}.open(ctx, Model{URL: url}, 0)
	if err != nil {
		return nil, err
	}
	return in, nil
}

func (s *source) Close() error { return s.end() }

// open gives a model from a place on or, where that cannot be, from its beginning.
func (d downloader) open(ctx context.Context, m Model, from int64) (*source, error) {
	u, err := url.Parse(m.URL)
	if err != nil {
		return nil, err
	}
	if u.Scheme == "file" {
		path := filepath.FromSlash(u.Path)
		if filepath.VolumeName(path[1:]) != "" { // file:///C:/models of Windows
			path = path[1:]
		}
		return openFile(ctx, path, from)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	quiet := time.AfterFunc(silence, func() { cancel(fmt.Errorf("no data received for %v", silence)) })
	end := func() { quiet.Stop(); cancel(nil) }
	resp, err := d.ask(ctx, m, from)
	if err != nil {
		end()
		return nil, err
	}
	s := &source{end: func() error { end(); return resp.Body.Close() }}
	s.Reader = readFunc(func(p []byte) (int, error) {
		n, err := resp.Body.Read(p)
		quiet.Reset(silence)
		if err != nil && ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		return n, err
	})
	if resp.StatusCode == http.StatusPartialContent {
		s.from = from
	}
	if resp.ContentLength > 0 {
		s.total = s.from + resp.ContentLength
	}
	return s, nil
}

// downloadClient returns a client that honours HTTP_PROXY, HTTPS_PROXY and NO_PROXY. Downloads are
// the only connections that do. It reads the variables itself, because the program turns off
// http.ProxyFromEnvironment.
func downloadClient() *http.Client {
	return &http.Client{Transport: newTransport(), CheckRedirect: checkRedirect}
}

func newTransport() *http.Transport {
	t := &http.Transport{}
	if base, ok := http.DefaultTransport.(*http.Transport); ok {
		t = base.Clone()
	}
	proxy := httpproxy.FromEnvironment().ProxyFunc()
	t.DialContext = newDialer().DialContext
	t.Proxy = func(r *http.Request) (*url.URL, error) { return proxy(r.URL) }
	t.DisableKeepAlives = true // the client makes one request
	return t
}

// newDialer returns a dialer with the timeouts of http.DefaultTransport.
func newDialer() network.Dialer {
	return network.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}
}

// ask requests a model from a place on, and all of it where there is nothing behind that.
func (d downloader) ask(ctx context.Context, m Model, from int64) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, m.URL, http.NoBody)
	if err != nil {
		return nil, err
	}
	if m.TokenFile != "" {
		token, err := os.ReadFile(m.TokenFile)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	}
	if from > 0 {
		req.Header.Set("Range", fmt.Sprintf("bytes=%d-", from))
	}
	resp, err := d.client.Do(req)
	if err != nil {
		if e, ok := errors.AsType[*url.Error](err); ok { // it has the whole URL
			err = e.Err
		}
		return nil, fmt.Errorf("%s: %w", shown(m.URL), err)
	}
	began := fmt.Sprintf("bytes %d-", from)
	isPage := resp.StatusCode == http.StatusOK && !d.acceptsText && isWebPage(resp)
	switch {
	case resp.StatusCode == http.StatusOK && !isPage,
		resp.StatusCode == http.StatusPartialContent && strings.HasPrefix(resp.Header.Get("Content-Range"), began):
		return resp, nil
	}
	if err := resp.Body.Close(); err != nil {
		return nil, err
	}
	switch {
	case isPage:
		return nil, fmt.Errorf("%s answers with a web page instead of the file: check that the URL is a download link, and that the access token is valid", shown(m.URL))
	case from > 0 && (resp.StatusCode == http.StatusRequestedRangeNotSatisfiable || resp.StatusCode == http.StatusPartialContent):
		return d.ask(ctx, m, 0)
	case resp.StatusCode == http.StatusNotFound:
		return nil, fmt.Errorf("%s answers %w", shown(m.URL), ErrNotFound)
	case isRateLimited(resp):
		return nil, withRetryAfter(fmt.Errorf("%s answers %s: %w", shown(m.URL), resp.Status, ErrRateLimited), resp.Header.Get("Retry-After"), time.Now())
	case resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden:
		return nil, fmt.Errorf("%s answers %s: the access token is missing or not accepted", shown(m.URL), resp.Status)
	}
	return nil, withRetryAfter(fmt.Errorf("%s answers %s", shown(m.URL), resp.Status), resp.Header.Get("Retry-After"), time.Now())
}

func openFile(ctx context.Context, path string, from int64) (*source, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err == nil && from > info.Size() {
		from = 0
	}
	if err == nil {
		_, err = f.Seek(from, io.SeekStart)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &source{Reader: reader(ctx, f), from: from, total: info.Size(), end: f.Close}, nil
}
