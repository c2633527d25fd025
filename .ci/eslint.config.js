'use strict'

const BROWSER_GLOBALS = `AbortController AbortSignal Blob FormData TextDecoder TextEncoder URL URLSearchParams addEventListener
  atob btoa clearTimeout document fetch getComputedStyle history location navigator scrollTo scrollY sessionStorage setTimeout`.split(/\s+/)

module.exports = [
  require('@eslint/js').configs.recommended,
  { languageOptions: { sourceType: 'commonjs' } },
  {
    files: ['**/console/*.js'],
    languageOptions: {
      sourceType: 'module',
      globals: Object.fromEntries(BROWSER_GLOBALS.map((name) => [name, 'readonly'])),
    },
  },
]
