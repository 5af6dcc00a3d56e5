class VisitsController < ActionController::Base
  def index
    Visit.create!
    render plain: "Hello from rails-web: visit #{Visit.count}\n#{helpers.asset_path("site.css")}\n"
  end
end
