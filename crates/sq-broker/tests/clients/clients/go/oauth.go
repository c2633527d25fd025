package main

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
)

// franzLogin uses OAUTHBEARER if SQ_TEST_TOKEN_URL is set. The URL has the client's id and secret.
func franzLogin() []kgo.Opt {
	endpoint := os.Getenv("SQ_TEST_TOKEN_URL")
	if endpoint == "" {
		return nil
	}
	return []kgo.Opt{kgo.SASL(oauth.Oauth(func(context.Context) (oauth.Auth, error) {
		response := must(http.PostForm(endpoint, url.Values{"grant_type": {"client_credentials"}}))
		defer response.Body.Close()
		var body struct {
			Token string `json:"access_token"`
		}
		err := json.NewDecoder(response.Body).Decode(&body)
		return oauth.Auth{Token: body.Token}, err
	}))}
}
