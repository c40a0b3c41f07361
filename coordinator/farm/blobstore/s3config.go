// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// S3Config describes a bucket. Error messages name its fields as the settings below comfy.s3.
type S3Config struct {
	Endpoint string // https://host:port or http://host:port
	Bucket   string // must exist
	Prefix   string // folder in the bucket; may be empty
	Region   string // if empty, AWS_REGION, or else the service is asked
	// AccessKeyFile and SecretKeyFile hold the credentials, and are read again every minute.
	// If they are empty, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN are used.
	// No other source is tried, in particular no instance metadata service.
	AccessKeyFile, SecretKeyFile string
	CAFile                       string        // certificates to trust instead of the system's; may be empty
	Timeout                      time.Duration // for a call that makes no progress; 0 means 15 s
	TempDir                      string        // buffers large blobs during Put; empty means the system's
}

// ParseEndpoint parses the URL of an S3 service. Its error does not repeat the text, which may hold a password.
func ParseEndpoint(endpoint string) (*url.URL, error) {
	u, err := url.Parse(endpoint)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || u.User != nil ||
		strings.Trim(u.Path, "/") != "" || u.RawQuery != "" || u.Fragment != "" {
		return nil, errors.New("want https://host:port or http://host:port, without credentials, bucket or path")
	}
	return u, nil
}

// OpenS3 returns the store in a bucket. It does not contact the service, so a coordinator can start during an outage.
func OpenS3(cfg S3Config) (Store, error) {
	endpoint, err := ParseEndpoint(cfg.Endpoint)
	if err != nil {
		return nil, fmt.Errorf("comfy.s3.endpoint: %w", err)
	}
	if cfg.Prefix = strings.Trim(cfg.Prefix, "/"); cfg.Prefix != "" {
		if err := checkKey(cfg.Prefix); err != nil {
			return nil, fmt.Errorf("comfy.s3.prefix: %w", err)
		}
		cfg.Prefix += "/"
	}
	cfg.Timeout = cmp.Or(cfg.Timeout, 15*time.Second)
	keys := &keySource{accessKeyFile: cfg.AccessKeyFile, secretKeyFile: cfg.SecretKeyFile}
	if _, err := keys.Retrieve(); err != nil {
		return nil, err
	}
	transport, err := newTransport(cfg)
	if err != nil {
		return nil, err
	}
	client, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds: credentials.New(keys), Secure: endpoint.Scheme == "https", Transport: errorDetector{transport}, MaxRetries: 3,
		Region: cmp.Or(cfg.Region, os.Getenv("AWS_REGION")),
	})
	if err != nil {
		return nil, fmt.Errorf("comfy.s3.endpoint: %w", err)
	}
	return &bucket{cfg: cfg, client: *client, partBytes: maxPartBytes, retryDelay: 500 * time.Millisecond, readSpace: diskspace.Read}, nil
}

func newTransport(cfg S3Config) (*http.Transport, error) {
	trust := &tls.Config{MinVersion: tls.VersionTLS12}
	if cfg.CAFile != "" {
		pem, err := os.ReadFile(cfg.CAFile)
		if err != nil {
			return nil, fmt.Errorf("comfy.s3.ca_file: %w", err)
		}
		if trust.RootCAs = x509.NewCertPool(); !trust.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("comfy.s3.ca_file: %s holds no PEM certificate", cfg.CAFile)
		}
	}
	return &http.Transport{
		Proxy: http.ProxyFromEnvironment, DialContext: network.Dialer{Timeout: cfg.Timeout}.DialContext,
		TLSClientConfig: trust, TLSHandshakeTimeout: cfg.Timeout, ResponseHeaderTimeout: 2 * cfg.Timeout,
		MaxIdleConnsPerHost: 64, IdleConnTimeout: time.Minute, DisableCompression: true,
	}, nil
}

// keySource implements credentials.Provider. The client library serialises its calls.
type keySource struct {
	accessKeyFile, secretKeyFile string
	readAt                       time.Time
}

func (k *keySource) IsExpired() bool { return time.Since(k.readAt) > time.Minute }

func (k *keySource) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return k.Retrieve()
}

func (k *keySource) Retrieve() (credentials.Value, error) {
	access, accessErr := readKey(k.accessKeyFile, "comfy.s3.access_key_file", "AWS_ACCESS_KEY_ID")
	secret, secretErr := readKey(k.secretKeyFile, "comfy.s3.secret_key_file", "AWS_SECRET_ACCESS_KEY")
	if err := errors.Join(accessErr, secretErr); err != nil {
		return credentials.Value{}, err
	}
	keys := credentials.Value{AccessKeyID: access, SecretAccessKey: secret, SignerType: credentials.SignatureV4}
	if k.secretKeyFile == "" {
		keys.SessionToken = os.Getenv("AWS_SESSION_TOKEN")
	}
	k.readAt = time.Now()
	return keys, nil
}

// readKey returns the single word in file, or the environment variable if file is empty.
// Its errors omit the file's name, because users put the key itself into the setting by mistake.
func readKey(file, setting, variable string) (string, error) {
	if file == "" {
		if key := strings.TrimSpace(os.Getenv(variable)); key != "" {
			return key, nil
		}
		return "", fmt.Errorf("the S3 bucket needs credentials: set %s or the environment variable %s", setting, variable)
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("%s: cannot read the file that holds the key: %w", setting, errors.Unwrap(err))
	}
	text, err := plaintext.DecodeCode(raw)
	if words := strings.Fields(text); err == nil && len(words) == 1 {
		return words[0], nil
	}
	return "", fmt.Errorf("%s: the file must hold the key and nothing else", setting)
}
