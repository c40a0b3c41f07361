// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build s3

package blobstore

import (
	"crypto/rand"
	"errors"
	"os"
	"strings"
	"testing"
)

// TestS3Conforms runs against the server that `make test-s3` starts.
func TestS3Conforms(t *testing.T) {
	endpoint := os.Getenv("S3_TEST_ENDPOINT")
	open := func(t *testing.T, bucket string) Store {
		s, err := OpenS3(S3Config{Endpoint: endpoint, Bucket: bucket, Prefix: "conformance/" + rand.Text(), TempDir: t.TempDir()})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	bucket := os.Getenv("S3_TEST_BUCKET")
	testConformance(t, 1010, func(t *testing.T) Store { return open(t, bucket) }) // a page has 1,000 keys
	t.Run("create", func(t *testing.T) {
		s := open(t, bucket)
		if err := Create(t.Context(), s, "a/b", strings.NewReader("1"), 1); err != nil {
			t.Fatal(err)
		}
		if err := Create(t.Context(), s, "a/b", strings.NewReader("2"), 1); !errors.Is(err, ErrExists) {
			t.Errorf("second Create: %v", err)
		}
		requireContent(t, s, "a/b", "1")
	})
	t.Run("create in one large request and in parts", func(t *testing.T) {
		for _, partBytes := range []int64{maxPartBytes, 8 << 20} {
			s, content := open(t, bucket), strings.Repeat(rand.Text(), 700_000)
			setPartBytes(s, partBytes)
			if err := Create(t.Context(), s, "a", strings.NewReader(content), -1); err != nil {
				t.Fatal(err)
			}
			requireError(t, Create(t.Context(), s, "a", strings.NewReader(content+"2"), -1), ErrExists, "")
			requireContent(t, s, "a", content)
		}
	})
	t.Run("missing bucket", func(t *testing.T) {
		_, err := open(t, "missing").Get(t.Context(), "a")
		requireError(t, err, ErrUnreachable, "comfy.s3.bucket")
	})
	t.Run("wrong secret", func(t *testing.T) {
		t.Setenv("AWS_SECRET_ACCESS_KEY", "wrong")
		requireError(t, PutBytes(t.Context(), open(t, bucket), "a", nil), ErrUnreachable, "credentials")
	})
}

func setPartBytes(s Store, n int64) { s.(*bucket).partBytes = n }
